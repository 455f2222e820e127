# Functions that start agents of different kinds. Use them only in cases that have their own namespaces.

# Starts a cluster without workers on a host that has a LAN, a TUN device for all users, and its own /mnt and /run/user.
# Jobs can run /mnt/remuda.
isolated_host() {
  ip link add lan type veth peer name far; ip address add 10.9.0.1/24 dev lan; ip link set lan up; ip link set far up
  mount -t tmpfs -o mode=755 private /dev/net; mknod -m 666 /dev/net/tun c 10 200
  mount -t tmpfs -o mode=1777 private /mnt; mount -t tmpfs -o mode=755 private /run
  mkdir -m 1777 /run/lock /mnt/scratch; mkdir -p /run/user/65534; chown 65534 /run/user/65534
  touch /mnt/remuda; mount --bind "$(realpath ~/bin/remuda)" /mnt/remuda
  SUDO_UID=65534 WORKERS=0 dev --root off
  SERVERS=()
}

# settings SETTING...: writes the settings of an agent with $COUNT workers, by default one.
settings() {
  printf '%s\n' "endpoints = ['$REMUDA_ENDPOINTS']" 'state_dir = "/mnt/state"' "listen = '127.0.0.1:$FIRST_PORT'" \
    "uids_from = $((1900000000 + (FIRST_PORT / 200 << 16)))" "$@" "$(worker default w "count = ${COUNT:-1}")" > /mnt/agent.toml
  chmod a+r /mnt/agent.toml
}

OLD_CONTAINER='findmnt -rno TARGET | grep -vE "^/(mnt|run|proc|dev|var/lib|etc/.*)$" | xargs -n 1 mount -o remount,bind,ro
  mount -t tmpfs private /tmp
  exec setpriv --bounding-set -sys_admin /usr/bin/python3 -c "$@"'
# Installs a seccomp filter under which the system call landlock_create_ruleset fails with ENOSYS.
WITHOUT_LANDLOCK='import ctypes, os, struct, sys
rules = [(0x20, 0, 0, 0), (0x15, 0, 1, 444), (0x06, 0, 0, 0x50000 | 38), (0x06, 0, 0, 0x7FFF0000)]
code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *rule) for rule in rules))
prctl = ctypes.CDLL(None).prctl
assert prctl(38, 1, 0, 0, 0) == 0 and prctl(22, 2, struct.pack("HP", len(rules), ctypes.addressof(code)), 0, 0) == 0
os.execv(sys.argv[1], sys.argv[1:])'

# Gives the case its own user databases, to which root in a container adds its jobs' users.
private_users() {
  mount -t tmpfs -o mode=755 private /srv
  for file in passwd group; do cp /etc/$file /srv; mount --bind /srv/$file /etc/$file; done
}

# as KIND COMMAND...: replaces the shell by a command that runs as `root`, as root in a `container`, as a `user`, or as a
# `restricted` user who cannot create namespaces. An `old_container` has no Landlock, and an image that is read-only.
as() {
  local nobody=(setpriv --reuid 65534 --regid 65534 --clear-groups) path=${AGENT_PATH:-/usr/bin:/bin}
  cd / || exit
  case $1 in
    root) exec env -i PATH="$path" "${@:2}" ;;
    container) exec env -i PATH="$path" setpriv --bounding-set -sys_admin,-lease "${@:2}" ;;
    old_container) exec env -i PATH="$path" unshare --mount bash -c "$OLD_CONTAINER" - "$WITHOUT_LANDLOCK" "${@:2}" ;;
    user) exec env -i PATH="$path" "${nobody[@]}" "${@:2}" ;;
    # The kernel refuses a user namespace to a process whose root directory is not that of its mount namespace.
    restricted) mkdir -p /mnt/jail; mountpoint -q /mnt/jail || mount --rbind / /mnt/jail
      exec env -i PATH="$path" /usr/sbin/chroot /mnt/jail "${nobody[@]}" "${@:2}" ;;
  esac
}

# agent KIND SETTING...: starts an agent of this kind. It stops when the case ends, as do the processes in SERVERS.
agent() {
  settings "${@:2}"
  as "$1" /mnt/remuda agent --config /mnt/agent.toml 2>> ~/agent.log &
  AGENT=$!
  trap 'stop_agent; kill "${SERVERS[@]}" $DEV; wait' EXIT
}

stop_agent() { kill "$AGENT" 2> /dev/null; wait "$AGENT" 2> /dev/null; }

# job SCRIPT: runs a shell script as a job, and waits until its worker is clean.
job() { remuda run --wait 30s --wait-clean -- sh -c "$1" 2>&1 | grep -v '^remuda: '; return "${PIPESTATUS[0]}"; }

# serve ADDRESS PORT TEXT: responds to every connection to the host with this text.
serve() {
  socat "TCP-LISTEN:$2,bind=$1,fork,reuseaddr" "SYSTEM:echo $3" 2> /dev/null &
  SERVERS+=($!)
  when "socat -u TCP:$1:$2 -"
}

# Waits until a worker is in Maintenance, and prints the reason and its evidence.
why_out() {
  when 'remuda worker list --state maintenance -o jsonl | grep -q .'
  remuda worker list --state maintenance -o jsonl | jq -rs '.[0].maintenance | "\(.subject): \(.evidence)"'
}
