# Tests the wait and the duration that the record of a return shows.
#: use basics
#: use resource_pool
#: dev --workers 0
#: setup create_resource_pool db
#: setup resource_settings db/a

## a return that waits for its holder
start_agent agent; when_workers available 1; quiet remuda acquire --pool db --job suite --lease-file lease.json
quiet remuda return db/a --job suite --no-wait
remuda returns get db/a -o json | jq -c '.ret.waiting | [.reason, .handover.jobId, (.handover.deadline | length > 0)]'
#> ["HANDOVER_WAITING","suite",true]
remuda returns get db/a | grep '^cleaning'
#> cleaning {}waits until {} for job suite to stop
remuda return --lease-file lease.json -o json | jq -c '.ret | [.result, .waiting]'
#> ["RESULT_ACCEPTED",null]

## the duration is that of the event, which the metrics count
start_agent agent; when_workers available 1
for _ in 1 2 3 4 5; do quiet remuda acquire --pool db; remuda return -o json | jq -r '.ret | "\(.took) \(.steps[-1].after)"'; done > returns
remuda events -o jsonl 2> /dev/null | jq -r 'select(.kind == "RETURN_ENDED") | "\(.elapsed) \(.elapsed)"' | tail -n 5 | diff - returns
#> [exit 0]
