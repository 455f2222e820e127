# Tests two operators who take workers of the same host out of service.
#: use basics
#: dev --workers 0
#: setup remuda pool create db
#: setup agent_settings agent 'commands = false' 'on_stop = "finish"' "$(for name in a b c; do worker db $name 'labels.host = "h"'; done)"

as() { remuda worker "${@:2}" --actor "$1" > /dev/null; }
states() { remuda worker list -o jsonl | jq -r '[.state, .obligations[]?.kind] | join(" ")'; }

## a host's maintenance ends neither a colleague's order nor a job's declaration
start_agent agent; when_workers available 3
as ann maintenance db/a --reason 'bad disk'
quiet remuda acquire --pool db/b --job build-7; remuda return --outcome broken &> /dev/null; when_workers maintenance 2
as bob maintenance --host h --reason reboot
remuda worker get db/a | grep -A 1 '^kept out by'
#> kept out by {} Maintenance by ann: bad disk
#> {} Maintenance of host=h by bob: reboot
as bob resume --host h; when_workers available 1
#> remuda: removed from db/a, db/b, db/c: Maintenance of host=h by bob: reboot
#> warning: db/a is still kept out by: Maintenance by ann: bad disk
#> warning: db/b is still kept out by: declared broken by job build-7
#> warning: db/b is still kept out by: not cleaned since job build-7
states
#> STATE_MAINTENANCE KIND_MAINTENANCE
#> STATE_MAINTENANCE KIND_BROKEN KIND_UNCLEANED_JOB
#> STATE_AVAILABLE
exits 4 OTHERS_ORDERS as bob resume --host h; cat ~/errors
#> warning: db/a is still kept out by: Maintenance by ann: bad disk
#> warning: db/b is still kept out by: declared broken by job build-7
#> warning: db/b is still kept out by: not cleaned since job build-7
#> error: nothing was undone on db/a, which has orders by 'ann'
#> hint: {}--actor{}
#> reason: OTHERS_ORDERS
exits 4 'Maintenance by ann: bad disk' as bob resume db/a
as bob resume db/b; as ann resume db/a; when_workers available 3
#> remuda: removed from db/b: declared broken by job build-7
#> remuda: removed from db/a: Maintenance by ann: bad disk

## two operators drain the same host, and a worker that joins it stays out until both have finished
start_agent agent; when_workers available 3
as ann drain --host h; as bob drain --host h; quiet remuda pool create other
agent_settings second 'commands = false' 'on_stop = "finish"' "$(worker other d 'labels.host = "h"')"
start_agent second; when_workers ready 4
as ann uncordon --host h
#> remuda: removed from db/a, db/b, db/c, other/d: cordon of host=h by ann
#> warning: db/a, db/b, db/c, other/d are still kept out by: cordon of host=h by bob
exits 4 OTHERS_ORDERS as ann uncordon --host h; when_workers ready 4
quiet as bob uncordon --host h; when_workers available 4; as bob uncordon --host h
quiet as bob retire other/d; stop_agents second; remuda pool delete other > /dev/null; when_workers retired 0
#> [exit 0]

## a resume ends a host's maintenance after its agent has restarted, and while it is stopped
start_agent agent; when_workers available 3
quiet as bob maintenance --host h; stop_agents agent; when_workers retired 3; start_agent agent; when_workers maintenance 3
quiet as bob resume --selector 'host in (h)'; when_workers available 3
stop_agents agent; when_workers retired 3; as bob maintenance --host h; as bob resume --host h
#> remuda: removed from db/a, db/b, db/c: Maintenance of host=h by bob
start_agent agent; when_workers available 3

## a host's drain ends neither a cordon nor Maintenance, even across a restart
start_agent agent; when_workers available 3
as ann cordon db/a; as ann maintenance db/b; as bob drain --host h
stop_agents agent; when_workers retired 3; start_agent agent; when_workers ready 2; when_workers maintenance 1
as bob uncordon --host h; when_workers available 1; states
#> remuda: removed from db/a, db/b, db/c: cordon of host=h by bob
#> warning: db/b is still kept out by: Maintenance by ann
#> warning: db/a is still kept out by: cordon by ann
#> STATE_READY KIND_CORDON
#> STATE_MAINTENANCE KIND_MAINTENANCE
#> STATE_AVAILABLE
quiet as ann uncordon db/a; quiet as ann resume db/b

## a drain names a stricter order, and fails if somebody undoes it
start_agent agent; when_workers available 3; quiet remuda acquire --pool db/a --ttl 1m
as ann drain db/a --deadline 5m --then retired
remuda worker drain --host h --deadline 1h --actor bob &> drained & drain=$!
when 'grep retirement drained'; quiet as ann uncordon db/a; quiet as bob uncordon db/a; wait $drain; echo $?; cat drained
#> 1
#> warning: db/a has a stricter order: drain by ann (the lease ends in {})
#> warning: db/a has a stricter order: retirement by ann
#> error: somebody has undone the drain, so these workers take jobs: db/a
quiet remuda return; quiet as bob uncordon --host h

## a drain without a deadline says that an earlier deadline still applies
start_agent agent; when_workers available 3; quiet remuda acquire --pool db/a --ttl 1m
as ann drain --host h --deadline 5m --no-wait
as ann drain --host h --no-wait
#> warning: db/a has a stricter order: drain of host=h by ann (the lease ends in {})
quiet as ann uncordon --host h; as ann drain --host h --no-wait
quiet remuda return; quiet as ann uncordon --host h

## a drain waits for a former holder whose agent is gone
start_agent agent; when_workers available 3; quiet remuda acquire --pool db/a
kill -KILL "${AGENTS[agent]}"; wait "${AGENTS[agent]}" 2> /dev/null; when_workers lost 2
remuda worker drain --host h --now &> /dev/null & drain=$!
when_workers lost 3; timeout 2 remuda worker drain --host h --now 2> /dev/null; echo $?; kill -0 $drain
#> 124
quiet remuda worker confirm-stopped db/a; wait $drain; quiet remuda worker uncordon --host h

## a host's drain does not cancel a retirement
start_agent agent; when_workers available 3; quiet remuda acquire --pool db/a
as ann retire db/a; as bob drain --host h --then maintenance --no-wait; remuda return &> /dev/null; when_workers maintenance 3
#> warning: db/a has a stricter order: retirement by ann
quiet as bob resume --host h; when_workers available 2; when_workers retired 1; remuda worker list --state retired -o jsonl | jq -r .name
#> pools/db/workers/a
