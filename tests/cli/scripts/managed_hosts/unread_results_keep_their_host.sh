# Tests that a managed host stays until the results of its detached jobs have been read, and no longer than it may.
#: dev --secure --workers 0
#: use managed_hosts
#: timeout 240
export CONTAINMENT=strongest
detach() { remuda run . --detach --wait 5m --job $1 --fetch report -- sh -c 'echo passed > report' &>> $CLOUD/jobs.log; }
keeps_result() { when "hosts '.hosts[] | select(.unreadResults == 1).state' | grep $1"; }

## the files are fetched after the idle timeout
configure hosts.max=1; start_controller a; detach soak; keeps_result RUNNING; configure hosts.idle_timeout=1s
when "hosts '.hosts[0].idleFor' | grep '^[1-9]'"; swept a; remuda hosts list | tail -n 1
#> {} Running {} kept {} more for 1 unread result
configure hosts.idle_timeout=10m; remuda fetch soak; cat report
#> report
#> passed
configure hosts.idle_timeout=1s; settled 0; remuda logs soak 2>&1 | head -n 1
#> error: the output and files of soak were deleted with its host {}

## a spent host waits for the reader, even while a job needs its place
configure hosts.max=1 max_uses=1; start_controller a; detach first; keeps_result DRAINING
detach second & waiter=$!
when "hosts '.shortages[].workers' | grep 1"; swept a; remuda fetch first
#> report
wait $waiter; rm report

# The agent has no worker left, but must come back after losing its session and being silent beyond the boot timeout.
keeps_result DRAINING; agent=$(pgrep -P $(cat $CLOUD/machines/*/pid) remuda)
kill -STOP $agent; when "hosts '.hosts[0].silentFor' | grep s"; configure hosts.boot_timeout=1s
when "hosts '.hosts[0].silentFor' | grep -v '^0'"; swept a; kill -CONT $agent
when "hosts '.hosts[0].silentFor' | grep null"; XDG_STATE_HOME=$PWD/colleague remuda fetch second
#> report
configure hosts.keep_results=0s; settled 0

## an operator's drain keeps results unless it is told otherwise
configure hosts.max=1; start_controller a; detach third; name=$(hosts '.hosts[0].name')
remuda hosts drain $name > /dev/null; keeps_result DRAINING
remuda hosts drain $name --discard-results > /dev/null; settled 0
#> [exit 0]

## a busy host with a result is not replaced by a larger one
configure hosts.max=1; start_controller a; detach fourth; keeps_result RUNNING
kill ${controllers[a]:?}; unset 'controllers[a]'; start_controller b --workers 2
REMUDA_LEASE=~/lease.json remuda acquire --wait 5m &>> $CLOUD/jobs.log
remuda run --wait 5m -- true &>> $CLOUD/jobs.log & waiter=$!
when "hosts '.shortages[].workers' | grep 1"; swept b
REMUDA_LEASE=~/lease.json remuda return &>> $CLOUD/jobs.log; wait $waiter; rm -f report; remuda fetch fourth
#> report
