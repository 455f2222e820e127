# Tests that a job waits for a client that has disconnected, but not beyond its lease.
#: use basics
#: slow the wait must outlast the five and a half minutes that a terminal gets
#: env REMUDA_AGENT__JOB_OUTPUT_BYTES=65536
#: dev --workers 2
#: timeout 400

## a client that returns gets everything, and a teardown does not wait for one that is dead
configure lease.stop_grace=30s
job='echo up; until [ -e go ]; do sleep 0.1; done; head -c 1000000 /dev/zero'
quiet remuda acquire --job held --ttl 10m; remuda exec held --id big -- sh -c "$job" > out & client=$!
remuda run --job dead --ttl 10m -- sh -c "trap '$job; echo torn down >&2' TERM; echo up; sleep 600 & wait" > log & dead=$!
when 'grep up out && grep up log'; disown -a; kill -KILL $client $dead
find ~/dev -type d -path '*/leases/*/work' -exec touch {}/go ';'
quiet remuda stop dead; when 'remuda jobs dead | grep "was clean"'; remuda logs --tail 1 dead 2>&1 > /dev/null | grep torn
#> torn down
sleep $((345 - SECONDS)); remuda exec held --id big -- sh -c "$job" 2> errors | wc -c
#> 1000003
