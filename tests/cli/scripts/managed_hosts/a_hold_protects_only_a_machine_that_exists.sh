# Tests hosts that are kept for an investigation.
#: dev --secure --workers 0
#: use managed_hosts
#: timeout 240

one_host() {
  configure hosts.max=1; start_controller a; job true
  host=$(hosts '.hosts[0].name'); worker=$(remuda worker list --pool $POOL -o json | jq -r '.workers[0].name')
}
# Deletes the machine at the provider, and waits until its host is gone. No new host starts within the short timeout.
lose_machine() {
  kill -KILL -- -$(cat $CLOUD/machines/*/pid); mv $CLOUD/machines/* $CLOUD/deleted
  configure hosts.boot_timeout=1s; settled 0; configure hosts.boot_timeout=5m
  remuda events --pool $POOL -o jsonl 2> /dev/null | grep -o 'its machine[^"]*' | sort -u
}

## a drain says that Maintenance blocks it, until the machine is gone
one_host; remuda worker maintenance $worker --reason suspect > /dev/null
remuda hosts drain $host --discard-results > /dev/null; remuda hosts list > /dev/null; need HOSTS_FAILING
#> warning: The drain of {} is blocked by 1 worker that an operator keeps out of service. {}
#> warning: The drain of {} is blocked by 1 worker that an operator keeps out of service. {}
#> the drain of {} waits for {}, which an operator keeps out of service; retire that worker
lose_machine; job 'echo replaced'
#> its machine no longer exists, which ends the operator's hold
#> replaced

## a cordon
one_host; remuda worker cordon $worker > /dev/null; lose_machine; job 'echo replaced'
#> its machine no longer exists, which ends the operator's hold
#> replaced

## a cordon during a drain outlasts its worker, until an operator removes it
one_host; remuda acquire --wait 20s &> /dev/null; remuda hosts drain $host > /dev/null
remuda worker uncordon $worker > /dev/null
#> warning: {} is still kept out by: retirement by {}: drained by an operator
remuda worker cordon $worker > /dev/null; remuda return &> /dev/null
when 'remuda worker get $worker | grep "^state *Retired"'; hosts '.hosts[0].held' 2> /dev/null
#> true
remuda worker uncordon --pool $POOL --host $(remuda worker list --pool $POOL -o json | jq -r '.workers[0].labels.host') > /dev/null
#> remuda: removed from {}: cordon by {}
settled 0
#> [exit 0]
