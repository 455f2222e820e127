# Tests a bundle from before the cluster's first start on a machine that has lost its data since.
#: timeout 120
#: use basics
#: use replicas

cd; export XDG_CONFIG_HOME=$PWD/config REMUDA_CLUSTER=prod
start_three() {
  quiet remuda cluster init prod "$(address 0)" "$(address 1)" "$(address 2)"
  for number in 0 1 2; do join_replica $number; start_replica $number; done
  cp "$(bundle 2)" founding
  when 'as_owner pool create ci --if-missing'; log_in me
}
renew() { quiet remuda cluster init prod; for number in 0 1 2; do join_replica $number; done; }
voters() { as_owner cluster status -o json | jq '[.replicas[] | select(.role == "LEADER" or .role == "FOLLOWER")] | length'; }

## a member repeats its join without a change, and a reinstalled one votes when its join has succeeded
start_three
remuda join founding --dir r2 -o json 2> /dev/null | jq .changed
#> false
crash_replica 2; rm -r r2
exits 0 'repeat this command' remuda join founding --dir r2 > /dev/null; grep ^bootstrap r2/server.toml
#> bootstrap = false
start_replica 2; quiet remuda join founding --dir r2; voters
#> 3

## one join is enough for a running replica that has lost its data, even after a renewal
for renewal in no yes; do
  mkdir ~/renewal-$renewal; cd ~/renewal-$renewal; export XDG_CONFIG_HOME=$PWD/config
  start_three
  [[ $renewal = no ]] || { second=$(date +%s); when "((\$(date +%s) > $second))"; renew; }
  crash_replica 2; rm -r r2/replica; start_replica 2; when '(($(voters) == 2))'
  quiet remuda join founding --dir r2; voters
  for number in 0 1 2; do crash_replica $number; done
done
#> 3
#> 3

## a replica that has been replaced is refused
mkdir ~/replaced; cd ~/replaced; export XDG_CONFIG_HOME=$PWD/config
start_three
quiet remuda cluster init prod "$(address 0)" "$(address 1)" "$(address 3)" --change
join_replica 3; start_replica 3; join_replica 3
exits 2 'this bundle is outdated' remuda join founding --dir reinstalled
#> [exit 0]
