# shellcheck shell=bash
# Simulates machines on one network, and leaves the shell in the home directory of the laptop, whose user is not root.
#
# The script that sources this file is the first process in new mount, network and PID namespaces, so nothing that it starts can
# outlive it. Each machine has its own network namespace, host name, /etc and /var/lib.
set -euo pipefail
manual=$PWD

# on MACHINE COMMAND...: runs a command as root on the machine with this name or address.
on() {
  nsenter --target "$(cat "/run/machines/$1")" --mount --net --uts env -i PATH="/run/bin:/usr/sbin:/usr/bin:/sbin:/bin" "${@:2}"
}

# machine NAME ADDRESS: creates a machine on which the package is installed.
machine() {
  local name=$1 address=$2
  unshare --mount --net --uts sleep infinity &
  echo $! | tee "/run/machines/$name" >"/run/machines/$address"
  until [ "$(cat /proc/$!/comm)" = sleep ]; do sleep 0.01; done
  ip link add "$name" type veth peer name eth0 netns $!
  ip link set "$name" master switch up
  mkdir -p "/run/etc/$name"/{upper,work} "$manual/disks/$name"
  on "$name" sh -ec "
    echo $name >/proc/sys/kernel/hostname
    ip address add $address/16 dev eth0; ip link set eth0 up; ip link set lo up
    mount -t overlay -o lowerdir=/etc,upperdir=/run/etc/$name/upper,workdir=/run/etc/$name/work overlay /etc
    mount --bind '$manual/disks/$name' /var/lib
    rm -rf /etc/remuda /etc/machine-id
    echo '127.0.0.1 localhost' >/etc/hosts
    id remuda >/dev/null 2>&1 || echo 'remuda:x:64123:64123::/var/lib/remuda:/usr/sbin/nologin' >>/etc/passwd"
}

# add_name MACHINE ADDRESS NAME: makes a name resolve on one machine.
add_name() { on "$1" sh -c "echo '$2 $3' >>/etc/hosts"; }

# wipe MACHINE: cuts the power of a replica's machine, and installs it again.
wipe() {
  on "$1" systemctl kill remuda-server
  on "$1" rm -rf /etc/remuda /var/lib/remuda
}

# ssh MACHINE sudo COMMAND...: stands in for a remote login, which starts in /var/lib here.
ssh() {
  [ "$2" = sudo ] || { echo "the manual runs a remote command without sudo: $*" >&2; return 1; }
  on "$1" env -C /var/lib "${@:3}"
}

# scp FILE MACHINE:
scp() { on "${2%:}" sh -c "umask 077; cat >/var/lib/$1" <"$1"; }

remuda() {
  on laptop HOME=/run/laptop REMUDA_CLUSTER="${REMUDA_CLUSTER:-}" \
    setpriv --reuid 65534 --regid 65534 --clear-groups env -C /run/laptop remuda "$@"
}

# follow NAME: runs the commands that the test took from a section of the manual.
follow() {
  echo "== $1" >&2
  # shellcheck source=/dev/null
  source "$manual/$1"
}

# eventually COMMAND...: repeats a command until it succeeds, for at most a minute and a half.
eventually() {
  local deadline=$((SECONDS + 90))
  until "$@" &>/run/last; do
    [ $SECONDS -lt $deadline ] || { echo "timed out: $*" >&2; cat /run/last >&2; return 1; }
    sleep 0.2
  done
}

# report TEXT...: prints a line that the test compares.
report() { echo "report: $*"; }

# refusal PATTERN COMMAND...: prints the part of a command's error that matches, or else all that the command printed.
refusal() {
  local output
  if output=$("${@:2}" 2>&1); then echo "succeeded: $output"; else grep -m 1 -oE "$1" <<<"$output" || echo "$output"; fi
}

# field NAME: prints the values of a text field in the JSON on standard input.
field() { sed -n "s/.*\"$1\": \"\([^\"]*\)\".*/\1/p"; }

# Waits until the cluster is healthy, and prints the hosts of its replicas.
voters() {
  eventually remuda cluster status --check -o json
  field peerEndpoint </run/last | cut -d : -f 1 | sort | xargs
}

cluster_id() { remuda cluster status -o json | field clusterId; }

stop_agents() {
  local status=$? service
  [ $status = 0 ] || tail -n 8 /run/logs/* >&2 || true
  # An agent removes its control groups only if it stops in an orderly way.
  for service in /run/services/*.remuda-agent; do
    service=${service##*/}
    [ ! -e "/run/machines/${service%.*}" ] || on "${service%.*}" timeout 20 systemctl stop remuda-agent || true
  done
  exit $status
}

# A new /run also hides the real machine's systemd.
mount -t tmpfs -o mode=755 tmpfs /run
mkdir -p /run/{bin,machines,services,logs,laptop,systemd/system}
# Several agents cannot share the real machine's control groups.
echo REMUDA_AGENT__CGROUP=off >/run/environment
trap stop_agents EXIT
install systemctl /run/bin
# Mount the executables where every user can reach them.
executable=$(realpath "$(type -P remuda)")
for program in "$executable" "$executable-supervisor"; do
  [ -e "$program" ] || continue
  touch "/run/bin/remuda${program#"$executable"}"
  mount --bind "$program" "/run/bin/remuda${program#"$executable"}"
done
ip link add switch type bridge
ip link set switch up
machine laptop 10.0.0.100
chown 65534:65534 /run/laptop
cd /run/laptop
