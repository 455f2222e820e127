# Functions for tests of fresh roots. Loading this file creates ~/system.

# system DIRECTORY: creates a root file system with one static program, so that Remuda cannot rely on a library in it.
system() {
  mkdir -p "$1"/{bin,etc,root,usr/share/doc,var/lib} && cp "$(command -v busybox)" "$1/bin/" && chmod -R a+rX "$1"
  busybox --list | (cd "$1/bin" && perl -lne 'symlink "busybox", $_')
  printf 'root:x:0:0::/root:/bin/sh\njoe:x:1000:1000::/:/bin/sh\n' > "$1/etc/passwd"
  printf 'root:x:0:\njoe:x:1000:\n' > "$1/etc/group"
}
[ -d ~/system ] || system ~/system

# job SCRIPT [FLAG...]: runs a job, and waits until its worker is clean.
job() { remuda run --wait 20s --wait-clean "${@:2}" -- sh -c "$1"; }

# fact NAME: prints one field of the worker w-1.
fact() { remuda worker get w-1 | sed -n "s/^$1  *//p"; }
free() { when '[ "$(fact state)" = Available ]'; }

# set_root SETTING...: updates the pool, and waits until the host has built the root or given up.
set_root() {
  remuda pool update default "${@/#/--set=}" > /dev/null || return
  # Both facts come from one response, because the worker is checked again when the new template is ready.
  when 'status=$(remuda worker get w-1) && grep -E "^state +(Available|Maintenance)" <<< "$status" &&
    ! grep "^root .*being made" <<< "$status"'
}

# Prints the error of each failed build that `remuda needs` lists.
failed_builds() { remuda needs -o json 2> /dev/null | jq -r '.needs[]? | select(.kind == "ROOT_BUILD_FAILED").detail'; return 0; }

# Prints the path of the record of the root that is ready for the next job. Fails if there is none.
waiting_root() { grep -l ready ~/dev/agent-1/workers/default.w-1/leases/*/root/made.json; }

# groups_of [STATE_DIRECTORY]: prints the path of an agent's cgroup.
groups_of() { grep -o '"/sys[^"]*' "${1:-$HOME/dev/agent-1}/host.json" | cut -c 2-; }

# Waits until the worker is free, and counts the agent's cgroups and lease directories.
left() {
  free
  find "$(groups_of ~/dev/agent-1)" ~/dev/agent-1/workers/*/leases -mindepth 1 -maxdepth 1 -type d | wc -l
}

# Gives the case's network namespace the address 10.9.0.1.
add_lan() {
  ip link add lan type veth peer name far; ip address add 10.9.0.1/24 dev lan; ip link set lan up; ip link set far up
}

# The remaining functions are for cases that start their own agent, whose state directory is $STATE.
STATE=~/state

# Gives agents user IDs that no other test uses. Call this if a private mount hides their state or the host's ID claims.
reserve_user_ids() { export REMUDA_AGENT__UIDS_FROM=$((1900000000 + (FIRST_PORT / 200 << 16))); }

# small_disk SIZE: mounts a new disk at ~/disk, and makes $STATE a directory on it.
small_disk() {
  truncate -s "$1" ~/disk.img; mkfs.ext4 -q ~/disk.img; mkdir ~/disk; mount -o loop ~/disk.img ~/disk
  STATE=~/disk/state
  reserve_user_ids
}

# add_agent AGENT_SETTINGS WORKER_SETTINGS...: adds an agent to the cluster of `dev`, with one worker for each argument
# after the first. The agent and the processes in $SERVERS stop when the case ends.
add_agent() {
  local settings number=0
  printf 'endpoints = ["%s"]\nstate_dir = "%s"\nlisten = "127.0.0.1:%s"\ndrain = true\n%s\n' \
    "$REMUDA_ENDPOINTS" "$STATE" "$FIRST_PORT" "$1" > ~/agent.toml
  for settings in "${@:2}"; do
    printf '[[workers]]\npool = "default"\nname = "w-%s"\n%s\n' $((++number)) "$settings"
  done >> ~/agent.toml

  remuda pool update default --set health.disk_free_bytes=10MiB > /dev/null
  trap 'kill $AGENT; wait $AGENT; kill $DEV ${SERVERS[*]} 2> /dev/null; wait' EXIT
  agent
}

# Starts that agent with the executable $AGENT_PROGRAM, or else this build's.
agent() { "${AGENT_PROGRAM:-remuda}" agent --config ~/agent.toml 2>> ~/agent.log & AGENT=$!; }
kill_agent() { kill -9 "$AGENT"; wait "$AGENT" 2> /dev/null; }
stop_agent() { kill "$AGENT"; wait "$AGENT"; }
dev_on_small_disk() { small_disk 200M; WORKERS=0 dev --root ~/system; add_agent '' ''; free; }
