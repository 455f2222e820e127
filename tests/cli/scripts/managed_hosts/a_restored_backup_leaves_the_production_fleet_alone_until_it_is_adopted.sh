# Tests that a cluster restored from a backup manages no machine before `remuda hosts adopt`.
#: dev --secure --workers 0
#: use managed_hosts
#: timeout 240

## a drill, and then a real recovery
configure hosts.max=2 hosts.min_idle=1; start_controller production; settled 1
remuda backup save backup &> /dev/null; configure hosts.min_idle=2; settled 2

client=127.0.0.1:$FIRST_PORT peer=127.0.0.1:$((FIRST_PORT + 1))
settings="--config $HOME/dev/config/replica-1.toml --set data_dir=$PWD/drill --set cluster=1=$peer,$client
  --set listen.client=$client --set listen.peer=$peer --set listen.admin=127.0.0.1:$((FIRST_PORT + 2))"
remuda backup restore backup $settings &> $CLOUD/restore.log
remuda server $settings --exit-with-parent < $CLOUD/power &> $CLOUD/drill.log 9>&- & replica=$!

export REMUDA_ENDPOINTS=$client; when 'remuda hosts list'; configure hosts.boot_timeout=1s hosts.idle_timeout=1s
start_controller drill; when 'grep ready $CLOUD/controller-drill.log'; when 'need HOSTS_AWAIT_ADOPTION'
when "hosts '.hosts[0].silentFor' | grep '^[1-9]'"; swept production
remuda hosts drain $(hosts '.hosts[0].name') 2>&1 | head -n 1
#> error: this cluster was restored from a backup{}
REMUDA_ENDPOINTS=$ENDPOINTS job 'echo alive'
#> alive
echo $(count created) created, $(count deleted) deleted
#> 2 created, 0 deleted

kill_controller production; configure hosts.boot_timeout=10m hosts.idle_timeout=10m; export ENDPOINTS=$client
kill_controller drill; start_controller drill; remuda hosts adopt --pool $POOL
#> This cluster now manages the pool's hosts.
when '[ $(count deleted) = 1 ]'; remuda hosts drain $(hosts '.hosts[0].name') > /dev/null
when '[ $(count deleted) = 2 ]'; settled 1; job 'echo restored'
#> restored
kill $replica; wait
