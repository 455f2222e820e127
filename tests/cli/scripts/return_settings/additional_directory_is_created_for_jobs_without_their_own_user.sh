# Tests that an agent without containment creates the directories in `cleaning.folders`.
#: use basics
#: dev --workers 0

## a missing directory
configure "cleaning.folders=['$PWD/{worker}']"; start_workers 1 "containment = 'off'"
remuda run -- sh -c 'test -d "$REMUDA_FOLDERS"'
#> [exit 0]
