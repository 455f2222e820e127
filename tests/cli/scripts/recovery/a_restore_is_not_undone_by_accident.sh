# Tests that neither old machines nor lost data bring back what a restore, a recovery or a removal has ended.
#: use basics
#: use recovery
#: timeout 180

cluster_id() { remuda cluster status -o json | jq -r .header.clusterId; }
# restore FILE: replaces the cluster of replica 1 by a backup.
restore() {
  stop_replicas KILL 1; mv 1/replica "$(mktemp -d -p .)"
  quiet remuda backup restore "$1" --config 1.toml; start_replicas 1; await_replicas 1
}

## old machines that boot after a recovery stop, and keep their data
create_cluster 3; create_pools ci; await_replicas 3; old=$(cluster_id); stop_replicas KILL 1 2 3
quiet remuda recover --config 3.toml --confirm $old; start_replicas 3; await_replicas 3
exits 9 CLUSTER_REPLACED remuda server --config 1.toml
stop_replicas KILL 3; exits 9 CLUSTER_REPLACED remuda server --config 1.toml
remuda recover --config 1.toml --inspect | grep -c $old
#> 1

## old machines that boot first stop when the new cluster appears
create_cluster 3; create_pools ci; await_replicas 3; old=$(cluster_id); stop_replicas KILL 1 2 3
quiet remuda recover --config 3.toml --confirm $old; start_replicas 1 2; await_replicas 1 2; start_replicas 3
for id in 1 2; do wait ${REPLICAS[id]}; unset 'REPLICAS[id]'; grep -q CLUSTER_REPLACED $id.log && echo stopped; done
#> stopped
#> stopped

## a replica that is behind a backup is not recovered
mkdir shared; create_cluster 3 "backup.dir = '$PWD/shared'"; old=$(cluster_id); quiet remuda account create fired --role admin
stop_replicas KILL 3; quiet remuda account remove fired; when 'ls shared/*.access.tar'; stop_replicas KILL 1 2
exits 2 'has changes that this replica lacks' remuda recover --config 3.toml --confirm $old
#> [exit 0]

## a practice restore does not stop the original, even at an address that it lists
create_cluster 1; quiet remuda backup save backup.tar
sed "s/$(address 1 0)/$(address 2 0)/g; s/$(address 1 1)/$(address 2 1)/g; s/$(address 1 2)/$(address 2 2)/; s,/1',/2'," 1.toml > 2.toml
quiet remuda backup restore backup.tar --config 2.toml; start_replicas 2; await_replicas 2
stop_replicas KILL 1; sed -i "s/^cluster = \[/&'2=$(address 2 1)',/" 1.toml; start_replicas 1; await_replicas 1
#> [exit 0]

## machines that have run a cluster do not create an empty one
create_cluster 3; stop_replicas KILL 1 2 3; rm -r 1 1.history 2 3; start_replicas 1 2 3
for id in 1 2 3; do when "grep 'has run a cluster before' $id.log"; done; grep -c serving 1.log
#> 0
#> [exit 1]
stop_replicas KILL 1 2 3; rm {2,3}.history/cluster-id; start_replicas 1 2 3; await_replicas 1 2 3

## a removal triggers a backup, which replaces only the previous one of its kind
create_cluster 1; when 'ls 1/backups/*[0-9].tar'; scheduled=$(ls 1/backups/*[0-9].tar)
for name in first second; do
  quiet remuda account create $name --role admin
  revision=$(remuda account remove $name -o json | jq -r .header.revision)
  when "remuda backup check 1/backups -o json | jq -e '[.. | .revision? // empty | tonumber] | max >= $revision'"
done
when '[ $(ls 1/backups | wc -l) = 2 ]'; ls $scheduled > /dev/null
#> [exit 0]

## agents tell a restored cluster why their workers were out of service
create_cluster 1; create_pools default; agent_settings agent "$(worker default w 'count = 5')"
remuda agent --config ~/agent.toml --drain &> agent.log &
REPLICAS[9]=$!
when_workers available 5; quiet remuda backup save backup.tar
quiet remuda worker cordon w-1 --reason noisy; quiet remuda worker maintenance w-2 --reason fan
quiet remuda acquire --pool default/w-3 --job burnt --lease-file lease; remuda return --lease-file lease --outcome broken &> /dev/null
quiet remuda worker cordon w-4; quiet remuda worker uncordon w-4
when '[ $(grep -l obligations ~/agent/facts/w-?.json | wc -l) = 3 ] && ! grep obligations ~/agent/facts/w-4.json'
restore backup.tar; when_workers available 2; when_workers maintenance 2
remuda worker list -o json | jq -r '.workers[] | [.name[-3:], .state, (.obligations[]? | .kind, .reason)] | join(" ")'
#> w-1 STATE_READY KIND_CORDON noisy
#> w-2 STATE_MAINTENANCE KIND_MAINTENANCE fan
#> w-3 STATE_MAINTENANCE KIND_BROKEN{}
#> w-4 STATE_AVAILABLE
#> w-5 STATE_AVAILABLE
quiet remuda worker uncordon w-1; quiet remuda worker resume w-2; quiet remuda worker resume w-3; when_workers available 5

## an outage does not extend a token
create_cluster 3; quiet remuda account create brief --role viewer --expires 4s --out token
shown() { remuda account list -o json | jq -r '.accounts[0].expiresAt'; }; expiry=$(shown)
stop_replicas KILL 2 3; when '(($(date +%s) > $(date -d $expiry +%s)))'; start_replicas 2 3; await_replicas 1 2 3
exits 6 TOKEN_EXPIRED remuda pool list --token-file token; [ "$(shown)" = $expiry ]
#> [exit 0]

## one replica's settings do not turn off the accounts that another requires
create_cluster 3 'insecure = true'; quiet remuda account create me --role admin --out token
stop_replicas TERM 3; echo 'access.required = true' >> 3.toml; start_replicas 3
when "remuda pool list --endpoints $(address 1 0) 2>&1 | grep TOKEN_NEEDED"
stop_replicas TERM 1; start_replicas 1; when 'grep "serving replica" 1.log'
exits 6 TOKEN_NEEDED remuda pool list --endpoints $(address 1 0); quiet remuda pool list --token-file token
#> [exit 0]

## an id that no replica has is not removed
create_cluster 1; exits 3 'no replica has the id' remuda cluster remove 33
#> [exit 0]
