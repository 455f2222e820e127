# Settings and functions that the cluster's scripts share.
# shellcheck shell=bash disable=SC2034

scripts=$(realpath "$(dirname "${BASH_SOURCE[0]}")")
tools=${XDG_CACHE_HOME:-$HOME/.cache}/remuda/tools

# Five replicas need five nodes. Node N has the address 10.200.0.1N, and its pods are in 10.201.N.0/24.
node_count=5
control_plane=10.200.0.1

# This prefix runs a command in new namespaces. When it ends or is killed, the kernel ends all processes in them.
isolate=(unshare --mount --pid --uts --ipc --fork --kill-child --mount-proc "$scripts/init")

# Repeats a command until it succeeds, for up to ten minutes. Only the last failure is shown.
retry() {
  local deadline=$((SECONDS + 600))
  while [ $SECONDS -lt $deadline ]; do
    if "$@" &>/dev/null; then return; fi
    sleep 2
  done
  "$@"
}

# Starts a program in the background, with a log in the current directory.
start_daemon() {
  "$@" &>"$1.log" &
}

has_only_cgroup_v2() {
  [ -e /sys/fs/cgroup/cgroup.controllers ]
}

# Prints the directory in which to create cgroups, for each hierarchy.
parent_cgroups() {
  local controller path
  # In version 2, a cgroup with processes cannot pass controllers on, so this process's own cgroup will not do.
  if has_only_cgroup_v2; then
    echo /sys/fs/cgroup
    return
  fi

  while IFS=: read -r _ controller path; do
    controller=${controller:-unified}
    path=/sys/fs/cgroup/${controller#name=}$path
    if [ -d "$path" ]; then echo "$path"; fi
  done </proc/self/cgroup
}
