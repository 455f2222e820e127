# Tests an agent with one cleaning slot, one of whose workers waits a day for its former holder.
#: use basics
#: use resource_pool
#: dev --workers 0
#: setup create_resource_pool db --set lease.max=24h

## a holder that never confirms
resource_settings db/{held,other}
sed -i "1i max_parallel_cleans = 1\non_stop = 'finish'" ~/agent.toml
start_agent agent; when_workers available 2
quiet remuda acquire --pool db/held --job lost --ttl 24h --lease-file lease.json
quiet remuda stop lost

quiet remuda acquire --pool db/other -- true
when '[ $(grep -c reset ~/other) = 2 ]'
stop_agents agent

# The wait outlasts the agent.
start_agent agent; when_workers available 1; when_workers cleaning 1; grep -c reset ~/held
#> 1
quiet remuda worker confirm-stopped db/held; when_workers available 2; grep -c reset ~/held
#> 2
