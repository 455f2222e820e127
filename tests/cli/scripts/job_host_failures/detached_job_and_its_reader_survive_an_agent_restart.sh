# Tests a job's output and results when its agent is killed or its host is gone.
#: use job_host_failures
#: dev --workers 0

## the job ends while no agent runs
up; remuda run -d --job night --fetch report -- \
  sh -c 'echo one; until [ -e go ]; do sleep 0.05; done; echo two | tee report; exit 3'
#> night
remuda logs -f night > output & reader=$!; when 'grep one output'
down; go; when 'ls ~/agent/workers/*/leases/*/exit.json'; up; wait $reader
#> [exit 3]
cat output
#> one
#> two
remuda fetch night
#> report
cat report
#> two

## the next agent has the output, too
up; when 'remuda logs night'; remuda logs night
#> one
#> two

## the agent ends the job when it stops
up
remuda run -d --job drained --fetch state -- sh -c 'trap "echo saved > state; exit 0" TERM; echo up; sleep 600 & wait'
#> drained
when 'remuda logs drained | grep up'; kill $AGENT; wait $AGENT
up; when 'remuda jobs drained | grep "was clean"'; remuda fetch drained
#> state
cat state
#> saved
remuda jobs | awk '/^drained/ {print $2}'
#> lost

## the host is gone
up; remuda run --job gone --ttl 8s -- sh -c 'echo one; sleep 600' > /dev/null 2>&1 & holder=$!
when 'remuda logs gone | grep -x one'; remuda logs -f gone > output 2>&1 & reader=$!; when 'grep -x one output'
down; when 'remuda jobs gone | grep "does not answer"'; kill -9 $holder; wait $holder 2> /dev/null; wait $reader
#> [exit 125]
grep -v 'waiting for vm-2' output
#> one
#> remuda: vm-2 has the output but does not answer; gone was lost after {}
remuda logs gone 2>&1 | head -n 2
#> error: vm-2 has the output but does not answer; gone was lost{}
#> hint: check that the worker's host and its agent are running{}
up; when 'remuda logs gone'
