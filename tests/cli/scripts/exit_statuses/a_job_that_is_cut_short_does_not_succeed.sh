# Tests that a command that is ended from outside does not count as a success, even if it exits with 0.
#: use basics
#: dev --workers 0
job='trap "echo teardown; exit 0" TERM; echo up; sleep 600 & wait'
start_workers 1 "listen = '127.0.0.1:$((FIRST_PORT + 150))'"

## a return by name, or with the lease's secret, stops the job
for report in '' --exit-code=0; do
  quiet remuda run -d --job soak${#report} -- sh -c "$job"; when 'remuda logs | grep up'; quiet remuda return w-1 --job soak${#report} $report
  remuda logs -f > /dev/null; echo $? $(remuda jobs -o json | jq -r '.jobs[0].state')
done
#> 125 STATE_STOPPED
#> 125 STATE_STOPPED
remuda run --job attached -- sh -c "$job" > out 2> errors & client=$!
when 'grep up out'; quiet remuda return --lease-file ~/.local/state/remuda/leases/default.w-1.json
wait $client; echo $? $(remuda jobs -o json | jq -r '.jobs[0].state')
#> 125 STATE_STOPPED

## a return keeps its result if it reports a failure, or ends a lease that only has a server left
quiet remuda run -d --job bad -- sh -c "$job"; quiet remuda return w-1 --job bad --exit-code 3; remuda logs -f bad > /dev/null
#> [exit 3]
quiet remuda acquire --job own; remuda exec -- sh -c 'sleep 600 > /dev/null 2>&1 &'; quiet remuda return w-1 --job own
remuda jobs own | head -n 1
#> own succeeded{}

## exec sees the exit before it learns that the lease has ended
quiet remuda acquire --job held --ttl 10m; remuda exec -- sh -c "$job" > out 2> errors & client=$!
when 'grep up out'; quiet remuda stop held; wait $client; echo $? $(< out)
#> 125 up teardown

## the agent restarts during the teardown
job='trap "echo begun; sleep 1; echo ended; exit 0" TERM; echo up; sleep 600 & wait'
quiet remuda acquire --job held --ttl 10m; remuda exec -- sh -c "$job" > out 2> errors & client=$!
when 'grep up out'; remuda stop held &> /dev/null & when 'grep begun out'
{ kill -KILL ${AGENTS[agent]}; wait ${AGENTS[agent]}; } 2> /dev/null; start_agent agent; wait $client
#> [exit 125]
