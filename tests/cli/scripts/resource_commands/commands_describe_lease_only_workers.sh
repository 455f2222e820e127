# Tests the commands that inspect and stop the jobs of lease-only workers.
#: use basics
#: use resource_pool
#: dev --workers 0
#: setup create_resource_pool db && resource_settings db/db-{1..3}
#: agent agent.toml
#: setup when_workers available 3

## a job has no output, while it runs or afterward
remuda acquire --pool db --job quiet -- remuda logs quiet 2>&1 | head -n 1
#> error: quiet has no output, because its worker db/db-{} runs no commands
remuda logs quiet 2>&1 | tail -n 1
#> reason: COMMANDS_DISABLED

## the leases of one request stop together
remuda acquire --pool db --count 2 --job two --ttl 6s --wait 1m -- sh -c 'touch held; sleep 50' 2> /dev/null &
when '[ -e held ]'; remuda stop two
#> two is stopped; db/db-{} are cleaned and offered again once the holder has stopped.
remuda jobs --pool db | grep -c 'two .*stopped'
#> 2
wait $!
#> [exit 125]

## separate requests with one name do not
for n in 1 2; do quiet remuda acquire --pool db --job twin --wait 1m --lease-file $n; done
remuda stop twin 2>&1 | head -n 1
#> error: several jobs are called twin{}
for n in 1 2; do remuda return --lease-file $n > /dev/null; done

## the newest returns
when_workers available 3; remuda returns list --last 2 -o jsonl | jq -r .jobId
#> twin
#> twin
remuda returns list -n 999 -o jsonl | diff - <(remuda returns list -o jsonl)
