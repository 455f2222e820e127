# Tests that a host's idle workers leave service when another worker finds that a guarded path has changed.
#: use basics
#: dev --workers 0
#: setup agent_settings agent "containment = 'off'" "$(worker default w 'count = 3')"
#: agent agent.toml
## the other workers are checked without a job
mkdir ~/tools; echo 1.2 > ~/tools/version; when_workers available 3
configure "cleaning.baseline.guarded=['$HOME/tools']" cleaning.attempts=1; when_workers available 3
quiet remuda run -- sh -c "echo 1.10 > $HOME/tools/version"; when_workers maintenance 3
#> [exit 0]

## removing the guard and adding it again accepts the change
configure "cleaning.baseline.guarded=[]"; when_workers available 3
configure "cleaning.baseline.guarded=['$HOME/tools']"; when_workers available 3
quiet remuda run --wait-clean -- true; when_workers available 3
#> [exit 0]
