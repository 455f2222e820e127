# Tests the command line in a pool with `lease.unique_job_ids`.
#: use basics
#: dev --workers 3
#: setup configure lease.unique_job_ids=true

## a job id is refused during and after its job
quiet remuda acquire --pool default/w-1 --job build --wait 30s; remuda acquire --job build
#> error: pool default accepts each job id only once, and build holds default/w-1 with epoch {}
#> {...}
#> [exit 4]
quiet remuda return w-1 --job build; remuda run --job build -- true 2>&1 | grep -c 'held default/w-1 with epoch .*, and has ended'
#> 1

## several workers share one id
remuda acquire --count 2 --job pair --wait 30s -- sh -c 'remuda return "$REMUDA_1_WORKER" > /dev/null; echo returned'
#> returned

## only one of several commands gets a lease file
when_workers available 3
for _ in 1 2 3; do (remuda acquire --lease-file lease.json &> /dev/null; echo $?) & done | sort | xargs
#> 0 2 2
when_workers available 2; quiet remuda return --lease-file lease.json

## the file of an ended lease is overwritten
quiet remuda acquire --lease-file old.json --job stopped --wait 30s; quiet remuda stop stopped
quiet remuda acquire --lease-file old.json --wait 30s; quiet remuda return --lease-file old.json
#> [exit 0]
