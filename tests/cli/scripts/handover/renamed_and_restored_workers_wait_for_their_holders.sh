# Tests that a resource is not reset under its holder when the cluster no longer knows it as the leased worker.
#: use basics
#: use resource_pool
#: dev --workers 0
#: setup create_resource_pool db

## a worker is renamed and gets another annotation
resource_settings db/before; start_agent agent; start_holder before --ttl 12s; holder=$!
stop_agents agent; sed -i "s/^name = 'before'/name = 'after'\nannotations.owner = 'qa'/" ~/agent.toml; start_agent agent
history_of before; wait $holder
#> write stopped reset
#> [exit 125]

## a backup from before the lease is restored
resource_settings db/kept; start_agent agent; when 'remuda worker get kept | grep Available'
quiet remuda backup save backup; start_holder kept --ttl 5m; holder=$!; stop_agents agent

client=127.0.0.1:$FIRST_PORT peer=127.0.0.1:$((FIRST_PORT + 1))
settings="--config $HOME/dev/config/replica-1.toml --set data_dir=$PWD/restored --set cluster=1=$peer,$client
  --set listen.client=$client --set listen.peer=$peer --set listen.admin=127.0.0.1:$((FIRST_PORT + 2))"
remuda backup restore backup $settings 2>&1 | grep lease-only
#> lease-only workers{} `remuda worker confirm-stopped --pool POOL`
remuda server $settings &> server.log & replica=$!
export REMUDA_ENDPOINTS=$client; resource_settings db/kept; start_agent agent
when 'remuda worker list | grep "kept.*Cleaning.*for a former holder to stop"'
kill $holder; wait $holder; quiet remuda worker confirm-stopped --pool db; history_of kept
#> write stopped reset
stop_agents agent; kill $replica; wait
