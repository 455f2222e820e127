# Tests that `remuda hosts serve` adds, drains and replaces hosts as a pool needs them.
#: dev --secure --workers 0
#: use managed_hosts
#: timeout 240

## 30 jobs make an empty pool grow to its maximum, wear out its hosts, and let it shrink
configure hosts.max=2 hosts.max_wait=0s max_uses=10; start_controller a; start_controller b
for _ in {1..30}; do job "until [ -e $CLOUD/go ]; do sleep 0.1; done; echo \$MACHINE" >> used & done
settled 2; swept a; touch $CLOUD/go; wait; configure hosts.min_idle=1 hosts.idle_timeout=1s; settled 1
echo "$(grep -c ^/ used) jobs, at most $(sort -n $CLOUD/sizes | tail -n 1) machines"
#> 30 jobs, at most 2 machines
echo "at most $(sort used | uniq -c | sort -n | awk 'END { print $1 }') jobs on each"
#> at most 10 jobs on each
echo "reuse above 80 %: $((30 - $(sort -u used | wc -l) > 24))"
#> reuse above 80 %: 1
configure hosts.min_idle=0; settled 0; remuda worker list --pool $POOL -o json | jq '.workers | length'
#> 0

## a waiting job, the list, the metrics and the events show a host's life
metrics=$(jq -r '.children[0].endpoints.admin' ~/dev/dev.json)/metrics
metric() { curl --noproxy '*' --oauth2-bearer $(cat $REMUDA_TOKEN_FILE) $metrics | grep -F "$1{pool=\"$POOL\"$2"; }
configure hosts.max=1; hook before-create 'wait_for go'
remuda run --job first --wait 5m --selector disk=ssd -- echo finished &> job 9>&- &
when 'metric remuda_workers_missing "} 1"'; start_controller a --label disk=ssd --workers 2
when 'remuda jobs first | grep "a host is starting for it"'; when "metric remuda_hosts ',state=\"STARTING\"} 1'"
remuda hosts list | awk '{ print $2 }'
#> STATE
#> Starting
touch $CLOUD/go; wait; tail -n 1 job
#> finished
remuda hosts drain $(hosts '.hosts[0].name')
#> The host will be deleted once its jobs have finished.
settled 0; remuda events --pool $POOL -o jsonl 2> /dev/null | grep -o 'HOST_[A-Z]*' | xargs
#> HOST_ADDED HOST_JOINED HOST_DRAINING HOST_DELETING HOST_REMOVED

## a host that is drained during a job finishes it
configure hosts.max=1; start_controller a --workers 2
job "touch $CLOUD/started; until [ -e $CLOUD/go ]; do sleep 0.1; done; echo finished" &
when '[ -e $CLOUD/started ]'; configure hosts.max=0
when "hosts '.hosts[0].state' | grep -v RUNNING"; swept a; hosts '.hosts[0].state'
#> STATE_DRAINING
touch $CLOUD/go; wait; settled 0
#> finished

## the holder of a lease learns that its host is being drained
configure hosts.max=1; start_controller a; remuda acquire --job idle --ttl 5m --wait 5m &> /dev/null
notice() { remuda renew -o json | jq -r '.results[0].draining.reason'; }
notice; remuda hosts drain $(hosts '.hosts[0].name') --reason 'new image' > /dev/null; notice
#> null
#> new image
remuda return &> /dev/null; settled 0

## a host that crashes is replaced
configure hosts.max=1 hosts.min_idle=1; start_controller a; settled 1
hook before-delete 'wait_for go'; configure hosts.boot_timeout=1s; pkill -KILL -P $(cat $CLOUD/machines/*/pid) remuda
when '[ -e $CLOUD/go.waiting ]'; hosts '.hosts[0].reason'
#> its agent is silent
configure hosts.boot_timeout=10m; touch $CLOUD/go; settled 1; count created
#> 2
