# Tests that the errors for a beginner's mistakes say what to do instead.
#: use basics
#: dev

## a command without dashes
exits 125 'put `--` before the command' remuda run echo hi
exits 125 'put `--` before the command' remuda run true
#> [exit 0]

## status is not a command
exits 2 '`remuda cluster status`' remuda status
grep hosts ~/errors
#> [exit 1]

## an image without fresh roots
exits 125 'hint: Use a pool that sets `root.from`' remuda run --image alpine -- true
#> [exit 0]

## a selector that matches no worker
exits 5 'hint: check --selector' remuda acquire --selector gpu=h100
exits 125 'hint: check --selector' remuda run --selector gpu=h100 --wait 1s --status-file status -- true
jq -r .failure.reason status
#> NO_AVAILABLE_WORKER

## a selector that matches only a busy worker
quiet remuda acquire --pool default --selector os=linux --count 2 --job both
exits 5 'use --wait to wait longer' remuda acquire --selector os=linux
#> [exit 0]

## a return without a lease file
XDG_STATE_HOME=$PWD/elsewhere exits 3 'give the worker and --job' remuda return w-1
#> [exit 0]
