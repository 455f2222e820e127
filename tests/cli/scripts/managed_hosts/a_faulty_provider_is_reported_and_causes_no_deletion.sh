# Tests `remuda hosts serve` with a provider that fails or gives wrong responses.
#: dev --secure --workers 0
#: use managed_hosts
#: timeout 240

## the quota is exhausted
configure hosts.max=3 hosts.min_idle=3; mkdir $CLOUD/networks
hook before-create 'touch $CLOUD/networks/$name; printf "quota\nexceeded\n-----\n" >&2; exit 1'
hook before-delete 'rm -f $CLOUD/networks/$GARM_INSTANCE_ID'
start_controller a; when 'need HOSTS_FAILING'; need HOSTS_FAILING
#> a host did not start: cannot create a machine: quota exceeded
hook before-create; settled 3; count deleted
#> 0
count networks
#> 0

## the response to a creation is lost
configure hosts.max=2 hosts.min_idle=1; hook after-create 'echo nonsense; exit'
start_controller a; when 'grep "output is invalid" $CLOUD/controller-a.log'; hook after-create
when "hosts '.hosts[0].state' | grep RUNNING"; job 'echo alive'
#> alive
count deleted
#> 0

## two machines boot with one invite
configure hosts.max=1 hosts.min_idle=1; hook before-create start_machine; start_controller a; job 'echo alive'
#> alive
when '[ $(count machines) = 2 ]'; swept a; count machines
#> 2
remuda worker list --pool $POOL -o json | jq '.workers | length'
#> 1
configure hosts.max=0; settled 0; count deleted
#> 2

## listing fails, hangs, prints nonsense, or omits a machine
# break_listing CODE PATTERN OPTION...: prints the problem that the code causes, and waits for the recovery.
break_listing() {
  hook before-list "$1"; start_controller a "${@:3}"; when "need HOSTS_FAILING | grep '$2'"; need HOSTS_FAILING
  kill_controller a; hook before-list; start_controller a; when '! need HOSTS_FAILING'; kill_controller a
}
configure hosts.max=1 hosts.min_idle=1; start_controller a; settled 1; kill_controller a
break_listing 'echo denied >&2; exit 1' denied
#> cannot list machines: denied
break_listing 'echo "<html>"; exit' invalid
#> cannot list machines: the provider's output is invalid: {}
break_listing 'wait_for never' finish --provider-timeout 1s
#> cannot list machines: the provider did not finish within 1s
hook before-list 'echo null; echo >> $CLOUD/listings-a; exit'; start_controller a; swept a; job 'echo alive'
#> alive
when 'need HOSTS_FAILING'; need HOSTS_FAILING
#> the provider does not list {}, although that host is connected
echo $(count created) created, $(count deleted) deleted
#> 1 created, 0 deleted
configure hosts.max=0; when "[ \$(hosts '.hosts | length') = 0 ]"; hook before-list; settled 0
