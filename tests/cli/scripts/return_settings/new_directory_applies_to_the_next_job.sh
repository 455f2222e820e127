# Tests that a directory that is added while a worker is idle already applies to its next job.
#: use basics
#: dev --workers 0
#: setup agent_settings agent "containment = 'off'" "$(worker default w 'count = 1')"
#: agent agent.toml
## the next job finds the new directory empty
when_workers available 1
mkdir ~/w-1; touch ~/w-1/leftover
configure "cleaning.folders=['$HOME/{worker}']"
remuda run --wait-clean -- ls ~/w-1 2> /dev/null
#> [exit 0]
