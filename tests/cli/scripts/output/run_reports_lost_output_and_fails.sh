# Tests that `remuda run` reports the output that a job lost because it printed too much while its agent was down.
#: use basics
#: dev --workers 0
#: timeout 120
job='echo begun; for _ in $(seq 60); do [ -e go ] && break; sleep 1; done; head -c 1000000 /dev/zero | tr "\0" y'

## the exit status of a job that fails takes precedence over the lost output
agent_settings agent 'job_output_bytes = 65536' "$(worker default w 'count = 2')"; start_agent agent
$RUN sh -c "$job" > good.out 2> good.errors & good=$!
$RUN sh -c "$job; exit 3" > bad.out 2> bad.errors & bad=$!
when 'grep begun good.out && grep begun bad.out'; stop_agents agent
find ~/agent -type d -path '*/leases/*/work' -exec touch {}/go ';'
when '[ $(find ~/agent -path "*/leases/*/exit.json" | wc -l) = 2 ]'; start_agent agent; wait $good
#> [exit 125]
wait $bad
#> [exit 3]
grep -o 'bytes of output were lost here\|the job succeeded, but' good.errors bad.errors | sort -u
#> bad.errors:bytes of output were lost here
#> good.errors:bytes of output were lost here
#> good.errors:the job succeeded, but
find good.out bad.out -size +499999c
