# Tests that a resource has one user although its worker is renamed or its agent is replaced.
#: use basics
#: use resource_pool
#: dev --workers 0
#: setup create_resource_pool db
#: timeout 120

## a hook survives its agent, and the worker is renamed
echo "[ -e $HOME/hook.pid ] || { echo \$\$ > $HOME/hook.pid; exec sleep 100; }" > ~/hook
quiet remuda pool create slow --set "cleaning.hooks.clean.command=['sh', '$HOME/hook']"
resource_settings slow/before; start_agent agent; when '[ -s ~/hook.pid ]'
{ kill -KILL "${AGENTS[agent]}"; stop_agents agent; } 2> /dev/null
resource_settings slow/after; start_agent agent; when 'remuda worker get slow/after | grep Available'
ps -o stat= -p "$(< ~/hook.pid)" | grep -cv Z
#> 0
#> [exit 1]

## an agent with an empty state directory waits for the lease
for name in one two; do
  agent_settings host-$name 'commands = false' "$(worker db $name "resource = 'shop'" "annotations.file = '$HOME/one'")"
done
start_agent host-one; when 'remuda worker get db/one'; start_holder one; holder=$!
stop_agents host-one; when 'remuda worker get db/one | grep "agent silent"'; start_agent host-two
when 'remuda needs | grep "names the resource of db/one for db/two"'
kill $holder; wait $holder; history_of one; remuda worker get db/two -o json | jq -r .worker.resource
#> write stopped reset
#> shop

## workers that name no resource are reported
for name in left right; do
  agent_settings $name 'commands = false' "$(worker db $name "annotations.file = '$HOME/shared'")"; start_agent $name
done
when 'remuda needs | grep RESOURCE_SHARED'; remuda needs 2> /dev/null | grep -o 'db/.* have identical annotations'
#> db/{}, db/{} have identical annotations

## a changed annotation delays the other workers, which name the lease
resource_settings db/x db/y; sed -i "/^name/a annotations.rev = '1'" ~/agent.toml; start_agent agent
when 'remuda worker get db/x'; start_holder x; holder=$!
stop_agents agent; sed -i "s/rev = '1'/rev = '2'/" ~/agent.toml; start_agent agent
when 'remuda needs | grep HANDOVER_WAITING'; remuda needs 2> /dev/null | grep -o 'for the lease of [^,]*'
#> for the lease of db/x
kill $holder; wait $holder; history_of x
#> write stopped reset

## a worker's pool is changed
resource_settings slow/x db/y; start_agent agent
when 'remuda needs | grep POOL_CHANGE_PENDING'; remuda needs 2> /dev/null | grep -o 'stays in pool [^;]*'
#> stays in pool db, although its settings name slow
