# Tests that a directory or guard that is added while a worker is idle already applies to its next job.
#: use basics
#: dev --workers 0
#: setup agent_settings agent "containment = 'off'" "$(worker default w 'count = 1')"
#: agent agent.toml
## the next job finds the new directory empty
when_workers available 1
mkdir ~/w-1 ~/tools; touch ~/w-1/leftover; echo 1.2 > ~/tools/version
configure "cleaning.folders=['$HOME/{worker}']"
remuda run --wait-clean -- ls ~/w-1 2> /dev/null
#> [exit 0]

## the next job's edit is found, although it keeps the size
configure "cleaning.baseline.guarded=['$HOME/tools']" cleaning.attempts=1
quiet remuda run -- sh -c "echo 1.3 > $HOME/tools/version"; when_workers maintenance 1
remuda returns get w-1 | grep -o -m 1 'guarded=1'
#> guarded=1

## the worker passes once the contents are restored
echo 1.2 > ~/tools/version; quiet remuda worker resume w-1; when_workers available 1
#> [exit 0]
