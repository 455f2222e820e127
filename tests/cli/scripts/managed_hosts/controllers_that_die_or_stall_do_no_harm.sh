# Tests that the late calls of one controller do not harm the hosts of another.
#: dev --secure --workers 0
#: use managed_hosts
#: timeout 240

## a controller dies during a creation, and the host joins
configure hosts.max=2 hosts.min_idle=1; hook before-create 'wait_for go'; start_controller a
when '[ -e $CLOUD/go.waiting ]'; kill_controller a; start_controller b; swept b
touch $CLOUD/go; settled 1; count created
#> 1

## a machine that is created after its deadline cannot join, and is deleted
configure hosts.max=1 hosts.min_idle=1 hosts.boot_timeout=1s
hook before-create '[ $CONTROLLER != a ] || wait_for go'; hook before-delete '[ ! -e $machine ] || wait_for delete'
start_controller a; when '[ -e $CLOUD/go.waiting ]'; kill_controller a; configure hosts.boot_timeout=10m
when 'need HOSTS_FAILING'; start_controller b; settled 1
touch $CLOUD/go; when 'ls $CLOUD/machines/*/refused'; touch $CLOUD/delete; settled 1
#> [exit 0]

## a deletion that is delayed until the host has been replaced hits nothing
configure hosts.max=1 hosts.min_idle=1; hook before-delete '[ $CONTROLLER != a ] || wait_for go'
start_controller a; settled 1; remuda hosts drain $(hosts '.hosts[0].name') > /dev/null
when '[ -e $CLOUD/go.waiting ]'; start_controller b; when '[ $(count created) = 2 ]'; settled 1
touch $CLOUD/go; swept a; job 'echo alive'
#> alive
count deleted
#> 1

## a host that is created during a sweep is kept
hook before-list '[ $CONTROLLER != a ] || wait_for go'; start_controller a; when '[ -e $CLOUD/go.waiting ]'
configure hosts.max=1 hosts.min_idle=1; start_controller b; settled 1
touch $CLOUD/go; swept a; count deleted
#> 0
