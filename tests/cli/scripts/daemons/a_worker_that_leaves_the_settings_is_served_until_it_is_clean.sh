# Tests lowering the number of an agent's workers while one of them has a job.
#: use basics
#: dev --workers 1

## the job stays reachable, and leaves nothing behind
quiet remuda pool create shrinking; settings() { agent_settings agent "$(worker shrinking s "count = $1" 'labels = { rack = "7" }')"; }
settings 2; start_agent agent; quiet remuda run -d --pool shrinking/s-2 --wait 30s --job last -- sh -c 'touch left; exec sleep 600'
when 'remuda exec last -- ls left'; stop_agents agent; settings 1; start_agent agent
when 'remuda worker get s-2 -o json | grep KIND_DEPARTURE'
remuda exec last -- ls left; remuda worker get s-2 -o json | jq -r .worker.labels.rack
#> left
#> 7
quiet remuda stop last; when_workers retired 1; find ~/agent -name left
quiet remuda run --pool shrinking --wait 30s -- true
