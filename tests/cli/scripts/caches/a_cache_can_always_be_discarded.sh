# Tests that `--no-cache` reaches every worker, and that a cached project without its index is not reused.
#: dev --workers 3
#: use basics

on() { remuda run --wait-clean --pool default/w-$1 . "${@:2}"; }
LOCK='mkdir -p ~/.cache; mkdir ~/.cache/lock 2> /dev/null && echo free || echo locked'

## --no-cache resets workers that are free, busy or out of service
on 1 -- sh -c "$LOCK"; on 2 -- sh -c "$LOCK"; quiet remuda worker cordon default/w-2
busy=$(remuda run -d --pool default/w-3 . -- sh -c "$LOCK; sleep 600"); when "remuda logs $busy | grep free"
on 1 --no-cache -- sh -c "$LOCK"
quiet remuda stop $busy; quiet remuda worker uncordon default/w-2
for worker in 2 3 1; do on $worker -- sh -c "$LOCK"; done | xargs
#> free
#> free
#> free
#> remuda: the job starts in an empty directory, because the previous job ran elsewhere
#> free free locked

## the reset applies to leases that other commands acquire, and to no other key
with_key() { remuda acquire --wait 20s --pool default/w-2 --job-label job-key=$1 -- remuda exec -- sh -c "$LOCK"; }
{ with_key a; with_key b; on 1 --no-cache --job-label job-key=a -- true; with_key a; with_key b; } | xargs
#> free free free locked

## a stopped job keeps its caches
job=$(remuda run -d --pool default/w-1 . -- sh -c "$LOCK; sleep 600"); when "remuda logs $job | grep free"
quiet remuda stop $job; on 1 -- sh -c "$LOCK"
#> remuda: the job starts in an empty directory, because the last job in its directory did not end by itself
#> locked

## a file that is no longer sent leaves, although a job has deleted the index
echo .env > .gitignore; echo secret > .env; echo '!.env' > .remudaignore
on 1 -- sh -c 'cat .env; rm -rf ~/.cache/*'; rm -r .remudaignore ~/.cache/remuda; on 1 -- ls -Am
#> secret
#> .gitignore, README

## also within a lease
echo .env > .gitignore; echo secret > .env; echo '!.env' > .remudaignore
remuda acquire --wait 20s -- sh -c 'remuda exec . -- sh -c "rm -rf ~/.cache/*"; rm .remudaignore; remuda exec . -- ls -Am'
#> .gitignore, README
