# Tests that an agent without containment creates the directories in `cleaning.folders`.
#: use basics
#: dev --workers 0

## a missing directory
configure "cleaning.folders=['$PWD/{worker}']"; start_workers 1 "containment = 'off'"
remuda run -- sh -c 'test -d "$REMUDA_FOLDERS"'
#> [exit 0]

## the first job's change to its mode does not last
configure "cleaning.folders=['$PWD/{worker}']"; start_workers 1 "containment = 'off'"; rmdir w-1 2> /dev/null
remuda run --wait-clean -- sh -c 'chmod 2555 "$REMUDA_FOLDERS"'; remuda run -- sh -c 'stat -c %a "$REMUDA_FOLDERS"'
#> 700
