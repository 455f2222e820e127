# Tests `remuda acquire -- CMD` while its leases cannot be renewed.
#: use basics
#: use resource_pool
#: dev --workers 0
#: setup create_resource_pool db && create_resource_pool pair && resource_settings db/{patient,careful,limited} pair/{a,b}
#: agent agent.toml
#: timeout 120

## the option needs a command
exits 2 CMD remuda acquire --pool db --stop-before-expiry
#> [exit 0]

## the cluster stops responding
start_holder patient --ttl 12s; patient=$!
start_holder careful --ttl 21s --stop-before-expiry; careful=$!
# This command ignores SIGTERM, has a process in another session, and fills the pipe to which remuda prints its warnings.
mkfifo unread; exec 3<> unread
remuda acquire --pool pair --count 2 --ttl 12s --wait 1m --stop-before-expiry -- \
  sh -c 'trap "" TERM; setsid sleep 100 & echo $! > escaped; yes >&2' 2> unread 3<&- & stubborn=$!
when '[ -s escaped ]'; replica=$(dev_pid replica 1); trap 'kill -CONT $replica' EXIT; kill -STOP $replica

when '! grep -a sleep /proc/$(< escaped)/cmdline'; exec 3<&-
when 'grep stopped ~/careful && grep suspending patient.log'; cp ~/patient suspended
sleep 0.5; cmp ~/patient suspended; kill -CONT $replica
wait $stubborn; echo $?; wait $careful; echo $?; grep -o 'about to expire' careful.log
#> 125
#> 125
#> about to expire
when '! cmp ~/patient suspended && grep continues patient.log'; head -n 2 patient.log; kill $patient; wait $patient
#> remuda: suspending the command, because the lease of db/patient may expire
#> remuda: renewed the lease of db/patient; the command continues

## a command that ignores SIGTERM is gone, and its worker returned, before lease.max
quiet remuda pool update db --set lease.ttl=12s --set lease.max=13s
exits 125 'about to expire' remuda acquire --pool db/limited --wait 1m --stop-before-expiry -- sh -c 'trap "" TERM; sleep 100'
remuda returns get limited -o json | jq -r .ret.cause
#> RETURNED
