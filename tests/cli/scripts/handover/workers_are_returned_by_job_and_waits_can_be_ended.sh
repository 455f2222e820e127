# Tests `remuda return` without a lease file, and the commands that show and end the wait for a former holder.
#: use basics
#: use resource_pool
#: dev --workers 1
#: setup create_resource_pool db && resource_settings db/{a,b,c}
#: agent agent.toml

# lease WORKER JOB: leases a worker like a scheduler on another machine, and sets $epoch.
lease() { epoch=$(remuda acquire --pool $1 --job $2 --ttl 1h --wait 1m --lease-file $2.json -o json 2> /dev/null | jq -r .lease.epoch); }
return_elsewhere() { XDG_STATE_HOME=$PWD/elsewhere quiet remuda return w-1 --job $1; }
state() { remuda worker get $1 -o json | jq -r .worker.state; }

## an ordinary worker is cleaned at once
lease default/w-1 build; exits 3 JOB_NOT_FOUND remuda return w-1 --job other
exits 2 'belongs to another job, build' remuda return w-1 --job other --lease-file build.json
exits 2 'has another epoch' remuda return w-1 --epoch 1 --lease-file build.json
remuda return w-1 --job build --outcome failure --exit-code 3 | grep ^result; remuda jobs build | head -n 1
#> result{}Accepted
#> build failed with status 3 after {}

## a repeated return leaves later leases alone
lease default/w-1 twin; first=$epoch; quiet remuda return w-1 --job twin
lease default/w-1 twin; remuda return w-1 --job twin --epoch $first > /dev/null; state w-1
#> remuda: the worker of twin had already been returned
#> STATE_BUSY
quiet remuda return w-1 --job twin --epoch $epoch
lease default/w-1 next; exits 4 EPOCH_NEEDED remuda return w-1 --job twin; state w-1
#> STATE_BUSY
quiet remuda stop next; exits 4 LEASE_ENDED remuda return w-1 --job next

## the file of an ended lease can be used again although its epoch looks rounded
lease default/w-1 round; quiet remuda return w-1 --job round; sed -i "s/$epoch/$((epoch / 100 * 100))/" round.json
quiet remuda acquire --pool default --job round --wait 1m --lease-file round.json; quiet remuda return --lease-file round.json
#> [exit 0]

## an outdated stored lease is ignored
quiet remuda acquire --pool default --job outdated --wait 1m; quiet remuda stop outdated
lease default/w-1 current; remuda return w-1 --job current | grep ^job
#> job{}current

## a shell that repeats its return does not reach a later job with the same id
quiet remuda acquire --pool default --job nightly --wait 1m; return_elsewhere nightly
lease default/w-1 nightly; quiet remuda return w-1 --job nightly; state w-1; quiet remuda return --lease-file nightly.json
#> STATE_BUSY

## a holder that has lost its lease does not end a later job with the same id
quiet remuda acquire --pool default --job retried --wait 1m; XDG_STATE_HOME=$PWD/elsewhere quiet remuda stop retried
lease default/w-1 retried; remuda return w-1 --job retried > /dev/null 2>&1; echo $?; state w-1; quiet remuda return --lease-file retried.json
#> 4
#> STATE_BUSY

## the retry of a stopped job can be returned
quiet remuda acquire --pool db/a --job again --wait 1m; quiet remuda stop again
quiet remuda return db/a --job again --work-stopped
lease db/a again; quiet remuda return db/a --job again --epoch $epoch --work-stopped; state db/a
#> STATE_AVAILABLE

## a stored lease does not make a repeated return fail
quiet remuda acquire --pool default --job once --wait 1m; return_elsewhere once
lease default/w-1 later; quiet remuda return w-1 --job later; remuda return w-1 --job once | grep ^job
#> job{}once

## a refused renewal keeps the lease file for the holder's return
lease db/a stopped; quiet remuda stop stopped; exits 4 LEASE_ENDED remuda renew --lease-file stopped.json
remuda return --lease-file stopped.json | grep ^result
#> result{}Accepted

## a lease-only worker waits until the work is known to have stopped
lease db/a suite; remuda return db/a --job suite
#> remuda: the cleaning of db/a waits until 2{} for job suite to stop
#> hint: if the work has stopped, repeat this command with `--epoch {} --work-stopped`
#> error: {}the lease has ended, but the former holder's deadline is too far away to wait for{}
#> hint: it continues; {}
#> reason: HANDOVER_WAITING
#> [exit 8]
remuda worker get a | grep -A 1 ^handover
#> handover {} waits until 2{} for job suite to stop
#> {} if the work has stopped, end the wait with `remuda worker confirm-stopped db/a`
COLS=200 typed 'remuda worker list' | grep stop
#> db/a {} Cleaning {} waits until 2{} for job suite to stop {}
#> hint: {} `remuda worker confirm-stopped WORKER`
when 'remuda needs | grep HANDOVER_WAITING'; remuda needs 2> /dev/null | grep HANDOVER_WAITING
#> db {} until 2{}; {} `remuda worker confirm-stopped db/a`
remuda return db/a --job suite --epoch $epoch --work-stopped 2> /dev/null | grep -e ^result -e 'disk free'
#> result{}Accepted

## an operator ends the wait of one worker, or of a pool's waiting workers
for name in a b c; do lease db/$name job-$name; done; quiet remuda stop job-a job-b
when 'remuda needs | grep "confirm-stopped --pool db"'
exits 4 WRONG_STATE remuda worker confirm-stopped c
exits 2 required remuda worker confirm-stopped
exits 2 '' remuda worker confirm-stopped --pool ''
exits 2 'is empty' remuda worker confirm-stopped --pool db --selector ''
exits 2 required remuda worker cordon --pool db
quiet remuda worker confirm-stopped a; remuda worker confirm-stopped --pool db -o jsonl | jq -r .name
#> pools/db/workers/b
when_workers available 3; remuda worker confirm-stopped --pool db > /dev/null; state c
#> remuda: none of these workers waits for a former holder
#> STATE_BUSY
