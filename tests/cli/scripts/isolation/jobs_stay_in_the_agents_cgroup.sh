# Tests that jobs run below the cgroup in which their agent runs now, wherever it ran before.
#: requires is_root && type setpriv pasta && grep -q cgroup2 /proc/mounts && unshare -mn true
#: use basics
#: use isolation
#: unshare

# agent_in NAME: starts the agent in a cgroup of this name.
agent_in() {
  mkdir -p "$GROUP/$1"; settings
  (echo 0 > "$GROUP/$1/cgroup.procs"; as root /mnt/remuda agent --config /mnt/agent.toml 2>> ~/agent.log) &
  export AGENT=$!
}
remove_groups() { when "find $GROUP -depth -type d -exec rmdir {} +"; }

## a job from the earlier cgroup is still stopped, and the next one runs in the present cgroup
GROUP=$(findmnt -n -t cgroup2 -o TARGET | head -n 1)/remuda-moved-$FIRST_PORT
isolated_host; trap 'stop_agent; kill $DEV; wait; remove_groups' EXIT
agent_in session; quiet remuda acquire --wait 30s; remuda exec -- sh -c 'setsid sleep 99 > /dev/null 2>&1 &'; stop_agent
agent_in service; quiet remuda return; when "grep -q 'populated 0' $GROUP/session/cgroup.events"
job 'grep ^0:: /proc/self/cgroup'
#> 0::/remuda-moved-{}/service/remuda-{}
