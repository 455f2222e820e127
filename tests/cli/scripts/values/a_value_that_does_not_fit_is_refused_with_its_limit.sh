# Tests that the error for a value that is too large names the limit.
#: use basics
#: env REMUDA_ENDPOINTS=127.0.0.1:$FIRST_PORT

## durations
huge=9999999999999999999s
for command in 'worker drain ci/w-1 --deadline' 'acquire --pool ci --job j --'{ttl,wait} 'renew --ttl' \
  'returns get ci/w-1 --wait'; do
  exits 2 '3650 days' remuda $command $huge
done
for flag in --wait --ttl; do exits 125 '3650 days' remuda run --pool ci $flag $huge -- true; done
exits 2 '3650 days' remuda pool create ci --set lease.ttl=$huge
#> [exit 0]

## numbers
huge=99999999999999999999
for command in 'pool create ci --set max_uses=' 'cluster transfer --to ' 'events --since '; do
  exits 2 18446744073709551615 remuda $command$huge
done
exits 2 4294967295 remuda pool create ci --set priority_max=4294967296
exits 2 4294967295 remuda acquire --pool ci --job j --priority 4294967296
exits 125 'from 0 to' remuda run --pool ci --priority -5 -- true
exits 2 10000 remuda server --set raft.heartbeat_ms=$huge
#> [exit 0]
