# Tests that `remuda dev` waits for its agents to end their jobs when it stops.
#: slow it waits for a grace period of 25 seconds
#: dev --workers 1
#: setup remuda pool update default --set lease.stop_grace=25s
#: setup remuda run --detach -- sh -c 'trap "" TERM; echo up; sleep 40' && when 'remuda logs | grep up'
#: stop-dev

## a job that ignores SIGTERM
grep -q 'job ended.*true' ~/dev/logs/agent-1.log
#> [exit 0]
