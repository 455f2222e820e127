# Tests that the command line of release 0.5.0, which sends no source, still undoes what it has ordered.
#: use basics
#: use previous_release
#: dev --workers 0
#: requires find_release 95dcbec2
#: setup remuda pool create db
#: setup agent_settings agent 'commands = false' 'on_stop = "finish"' "$(worker db a 'labels.host = "h"')"
OLD=$(find_release 95dcbec2)/remuda

## Maintenance ends with either command after a restart, and with either release
start_agent agent
for undo in "$OLD worker uncordon" "$OLD worker resume" 'remuda worker uncordon' 'remuda worker resume'; do
  when_workers available 1; quiet "$OLD" worker maintenance --host h
  stop_agents agent; when_workers retired 1; start_agent agent; when_workers maintenance 1
  read -ra command <<< "$undo"; quiet "${command[@]}" --host h
done
when_workers available 1
#> [exit 0]

## it undoes the orders of the current release too
start_agent agent; when_workers available 1
quiet remuda worker drain --host h --deadline 1h --then maintenance
quiet "$OLD" worker resume --host h; quiet "$OLD" worker uncordon --host h; when_workers available 1
#> [exit 0]
