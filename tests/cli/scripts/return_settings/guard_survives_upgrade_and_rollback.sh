# Tests that a guarded directory is compared correctly when an agent changes between release 0.5.0 and this one.
#: use basics
#: use previous_release
#: requires find_release 95dcbec2
#: dev --workers 0
OLD=$(find_release 95dcbec2)
NEW=$(dirname "$(command -v remuda)")

# switch_to DIRECTORY: replaces the agent by the release in DIRECTORY. Its worker stays in service without a cleaning.
switch_to() {
  kill -9 "${AGENTS[agent]}"; wait "${AGENTS[agent]}" 2> /dev/null
  PATH=$1:$PATH start_agent agent
}

# start_with DIRECTORY POOL: starts the release in DIRECTORY with one worker, in a new pool that guards ~/POOL.
start_with() {
  export REMUDA_POOL=$2
  mkdir ~/"$2"; echo 1.2 > ~/"$2"/version; rm -rf ~/agent
  quiet remuda pool create "$2" --set "cleaning.baseline.guarded=['$HOME/$2']" --set cleaning.attempts=1
  agent_settings agent "containment = 'off'" "$(worker "$2" w 'count = 1')"
  PATH=$1:$PATH start_agent agent
  quiet remuda run --wait-clean -- true
}

## a change that the old agent has accepted stays accepted
start_with "$NEW" rollback
switch_to "$OLD"; echo 1.3 > ~/rollback/version; quiet remuda run --wait-clean -- true
switch_to "$NEW"; quiet remuda run --wait-clean -- true
#> [exit 0]

## the contents are recorded before the first job after an upgrade
start_with "$OLD" upgrade
switch_to "$NEW"; when 'grep -rqs --include baseline.json last_changed ~/agent'
remuda run --wait-clean -- sh -c "echo 1.3 > $HOME/upgrade/version" 2>&1 | grep -o 'guarded=1'
#> guarded=1
