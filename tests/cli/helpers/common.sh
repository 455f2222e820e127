# The functions that every script can use.

unset "${!GIT_@}" "${!MAKE@}" MFLAGS
export LC_ALL=C GIT_{AUTHOR,COMMITTER}_NAME=a GIT_{AUTHOR,COMMITTER}_EMAIL=a@example.com

# Commits every change in the current repository.
commit() { git add -A && git commit -qm c; }

# raw COMMANDS: runs the commands in a terminal of $COLS columns, and prints everything that they send to it.
raw() { SHELL=/bin/bash script -qec "stty cols ${COLS:-80}; $1" /dev/null; }

# typed COMMANDS: runs the commands like `raw`, but prints only the text that remains visible.
typed() { raw "$1" | sed 's/\r$//; s/.*\r\x1b\[K//'; }

# when COMMANDS: waits until the commands succeed. A long wait polls less often, to leave the CPU to other tests.
when() {
  local when_attempts=0
  until eval "$1" > /dev/null 2>&1; do
    if ((when_attempts++ < 5)); then sleep 0.05; else sleep 0.2; fi
  done
}

# dev ARGUMENTS: starts a cluster with $WORKERS workers, by default one, that stops when the case ends. Its process ID is $DEV.
# Use this instead of the `dev` directive if the cluster must inherit the case's namespaces, or may fail to start.
dev() {
  rm -rf ~/dev ~/ready
  remuda dev --data-dir ~/dev --base-port 0 --replicas 1 --workers "${WORKERS:-1}" "$@" > ~/ready 2> ~/dev.log &
  DEV=$!
  trap 'kill $DEV 2> /dev/null; wait' EXIT

  when "grep -q ready ~/ready || ! kill -0 $DEV"
  REMUDA_ENDPOINTS=$(head -n 1 ~/ready)
  # An empty value would select the default ports, where the developer's own cluster may be running.
  export REMUDA_ENDPOINTS=${REMUDA_ENDPOINTS:-unix:$HOME/dev-did-not-start}
}

# Hides the software that neither apt nor Remuda needs, because `--root host` could take minutes to copy it. Call this only
# in a private mount namespace.
hide_unrelated_software() {
  local program directory
  program=$(realpath ~/bin/remuda)
  for directory in /opt /usr/{include,src} /usr/{lib,local,share}/* /var/lib/apt/lists; do
    case ${directory##*/} in
      *-linux-gnu* | *bin | apt | cargo | debconf | dpkg | git-core | pam* | perl*) continue ;;
    esac
    if [[ -d $directory && ! -L $directory && $program != "$directory"/* ]]; then
      mount -t tmpfs -o mode=755 hidden "$directory"
    fi
  done
}

# The conditions for the `requires` directive.
is_root() { [ "$(id -u)" = 0 ]; }
has_namespaces() { if is_root; then unshare -mp true; else unshare -Urmp true; fi; }
has_fresh_roots() { is_root && type busybox pasta nft && grep -q cgroup2 /proc/mounts && unshare -mnU true; }

# Enters a new git repository with one file, README. The runner calls this before each case.
begin_case() {
  cd "$(mktemp -d -p "$HOME")" && git init -q shop 2> /dev/null && cd shop && echo x > README && commit || exit
}

# Marks the end of a block's output, and keeps its exit status. The runner calls this in place of the expected output.
end_block() {
  local status=$?
  printf '\036end of block: %s\n' "$status"
  return "$status"
}
