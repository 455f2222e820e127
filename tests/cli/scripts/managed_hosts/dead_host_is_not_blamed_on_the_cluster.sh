# Tests the hint for a job whose only host dies just before it starts.
#: slow the client waits a minute for the agent
#: use basics
#: dev --workers 1 --no-restart
#: timeout 240

## the agent is killed
kill -KILL $(dev_pid agent 1); remuda run --host-timeout 1m -- true 2>&1 | grep ^hint
#> hint: check that the worker's host and its agent are running{}
