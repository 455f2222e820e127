# Tests that workers which an operator takes out of service stay out while their agent stops and starts.
#: use basics
#: dev --workers 0

## a host is taken out of service while its agent is stopped
quiet remuda pool create db
agent_settings agent 'commands = false' 'on_stop = "finish"' "$(worker db w)"
start_agent agent
for action in cordon 'drain --deadline 1h' maintenance; do
  when_workers available 1; stop_agents agent; when_workers retired 1
  read -ra arguments <<< "$action"
  quiet remuda worker "${arguments[@]}" --pool db --selector os=linux --reason "$action"
  start_agent agent; when_workers ready,maintenance,available 1
  remuda worker list -o jsonl | jq -r '.obligations[].reason'
  quiet remuda worker uncordon db/w; [ "$action" != maintenance ] || quiet remuda worker resume db/w
done
#> cordon
#> drain --deadline 1h
#> maintenance

## an action that skips all workers of a stopped agent says so
start_agent agent; when_workers available 1; stop_agents agent; when_workers retired 1
remuda worker retire --pool db --selector os=linux > /dev/null
#> warning: nothing was changed, because all selected workers are retired: db/w.

## a drain reports the reason that it replaces
start_agent agent; when_workers available 1
quiet remuda worker drain --pool db --selector os=linux --deadline 1h --reason 'bad GPU'
remuda worker drain --pool db --selector os=linux --deadline 1h 2>&1 | grep warning
#> warning: db/w was already out of service for another reason: bad GPU

## the manual's reboot script leaves your other orders in force
start_agent agent; quiet remuda worker uncordon db/w; when_workers available 1
remuda worker list -o jsonl | jq -r .labels.host > hosts.txt
sed -n '/^xargs /,/hosts.txt$/p' "$REPOSITORY/docs/operations/maintenance.md" > reboot-all
# This stand-in for ssh reports a new boot ID every time.
mkdir fake; printf '%s\n' '#!/bin/sh' 'date +%s%N' > fake/ssh; chmod +x fake/ssh; PATH=$PWD/fake:$PATH
quiet sh reboot-all; when_workers available 1
quiet remuda worker cordon db/w; quiet sh reboot-all; remuda worker list -o jsonl | jq -r .state
#> STATE_READY
