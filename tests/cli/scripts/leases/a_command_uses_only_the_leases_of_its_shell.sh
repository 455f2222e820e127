# Tests which lease a command uses when one user runs several scripts.
#: use basics
#: timeout 180
#: dev --workers 1

# elsewhere SCRIPT: runs commands in a shell that does not belong to this one, and that keeps running.
elsewhere() {
  rm -f ~/finished; bash -c "($1; :) & wait; touch ~/finished; exec tail -f /dev/null --pid $$" &> ~/elsewhere.log &
  disown; when 'test -e ~/finished'
}
job_on() { remuda worker get w-1 -o json | jq -r .worker.lease.jobId; }

## after an expiry, nothing reaches the next job
quiet remuda acquire --job mine --ttl 1s --wait 30s; elsewhere 'remuda acquire --job next --wait 30s'
for command in return 'return w-1' renew 'renew w-1'; do exits 3 'w-1 (job next)' remuda $command; done
for command in 'exec -- true' 'exec w-1 -- true'; do exits 125 'w-1 (job next)' remuda $command; done
exits 3 'w-1 (job next)' remuda cp :file .
job_on
#> next
remuda exec next -- printenv REMUDA_JOB; quiet remuda return w-1 --job next
#> next

## a script whose acquire was refused, or ran in a subshell, does not use the lease of its terminal
quiet remuda acquire --job terminal --wait 30s
bash -c 'trap "remuda return" EXIT; remuda acquire' 2>&1 | grep -c 'this shell holds no worker'
#> 1
bash -c 'worker=$(remuda acquire --pool missing | cat); remuda return; :' 2>&1 | grep -c 'this shell holds no worker'
#> 1
sh -c 'remuda exec -- printenv REMUDA_JOB; (remuda return > /dev/null); :'; job_on
#> terminal
#> null

## a refused acquire does not make an inherited or shared lease file its own
child='trap "remuda return" EXIT; remuda acquire'
remuda acquire --job parent --wait 30s -- sh -c 'bash -c "$0" 2>&1 | grep -o "not the one"; remuda exec -- printenv REMUDA_JOB' "$child"
#> not the one
#> parent
export REMUDA_LEASE=$PWD/shared; quiet remuda acquire --job first --wait 30s; elsewhere "$child"; job_on; quiet remuda return
#> first

## the steps of two jobs under one runner or one `make` do not share a lease
setsid -w remuda acquire --job step --wait 30s &> /dev/null; exits 3 'w-1 (job step)' setsid -w remuda return
quiet remuda return w-1 --job step; quiet remuda acquire --job target --wait 30s; remuda acquire 2> /dev/null
exits 2 'last acquire got no worker' remuda return; job_on; quiet remuda return w-1
#> target

## neither a reused name nor a background job stands in for an ended lease
quiet remuda acquire --job reused --wait 30s; quiet remuda stop reused; elsewhere 'remuda acquire --job reused --wait 30s'
exits 125 'reused was stopped' remuda exec reused -- true; exits 125 'lease has ended' remuda enter w-1 --job reused -- true
quiet remuda stop reused; remuda run --job background --wait 30s -- sleep 60 2> /dev/null &
when 'remuda exec background -- true'; exits 125 'holds no worker' remuda exec -- true; quiet remuda stop background; wait
#> [exit 0]

## an older job does not stand in for one that a wrapper has started
quiet remuda run --wait 30s -- true; timeout 60 remuda run --job wrapped --wait 30s -- false
for command in logs fetch; do remuda $command 2>&1 | grep -c 'wrapped, was started by another process'; done
#> 1
#> 1
inner='trap "remuda return" EXIT; timeout 60 remuda acquire'
remuda acquire --job outer --wait 30s -- sh -c 'bash -c "$0" 2> /dev/null; remuda exec -- printenv REMUDA_JOB' "$inner"
#> outer

## a finished job does not hide the parent's lease, and a wrapper can retry into a lease file
quiet remuda acquire --job kept --wait 30s; { remuda run --wait 0s -- true 2> /dev/null; remuda exec -- printenv REMUDA_JOB; } | cat
#> kept
quiet remuda return; export REMUDA_LEASE=$PWD/lease
remuda acquire --selector gpu=none 2> /dev/null || quiet timeout 60 remuda acquire --wait 30s; quiet remuda return

## a shell keeps its records while many other requests are made
quiet remuda acquire --job long --wait 30s; elsewhere 'for _ in $(seq 140); do remuda run --pool missing -- true; done'
quiet remuda return; (($(find ~ -path '*/shells/*' -type f | wc -l) < 130))
#> [exit 0]

## a subshell keeps its lease for its last command
(quiet remuda acquire --job sub --wait 30s; remuda return > /dev/null); job_on
#> null

## `logs` follows the job of this shell
quiet remuda run -d --wait 30s -- sh -c 'echo mine; exit 3'; elsewhere 'remuda run --wait 30s -- echo other'
remuda logs -f 2> /dev/null
#> mine
#> [exit 3]

## an active lease file is kept, and a named job wins over an inherited one
quiet remuda acquire --job first --wait 30s --lease-file lease; cp lease old
exits 2 'holds the active lease of job first' remuda acquire --lease-file lease; quiet remuda return --lease-file lease
elsewhere 'remuda acquire --job second --wait 30s'
REMUDA_LEASE=old remuda exec second -- printenv REMUDA_JOB; REMUDA_LEASE=old quiet remuda return w-1 --job second; job_on
#> second
#> null

## a reused name needs the epoch, unless this shell knows it
quiet remuda acquire --job retry --wait 30s; quiet remuda return w-1 --job retry
(quiet remuda acquire --job retry --wait 30s; :)
exits 4 EPOCH_NEEDED remuda return w-1 --job retry; job_on; quiet remuda stop retry
#> retry
quiet remuda acquire --job retry --wait 30s; quiet remuda renew w-1 --job retry; quiet remuda return w-1 --job retry

## a script gets the same time as a terminal, or the pool's if that is longer
ttl() { remuda acquire --wait 30s -o json 2> /dev/null > lease; jq '.lease.remaining | rtrimstr("s") | tonumber / 300 | round * 5' lease; quiet remuda return; }
ttl; configure lease.ttl=1h; ttl
#> 15
#> 60
