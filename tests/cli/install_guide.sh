#!/usr/bin/env bash
# Simulates the machines of the installation guide, and runs the commands in guide.sh on the laptop.
#
# This script is the first process in new mount, network and PID namespaces, so nothing that it starts can outlive it.
# Each machine has its own network namespace, host name, /etc and /var/lib. The laptop's user is not root.
set -euo pipefail
work=$PWD
declare -A addresses=([replica-1]=10.0.0.1 [replica-2]=10.0.0.2 [replica-3]=10.0.0.3 [host-1]=10.0.0.11 [laptop]=10.0.0.100)

# on HOST COMMAND...: runs a command as root on the machine with this name or address.
on() {
  nsenter --target "$(cat "/run/machines/$1")" --mount --net --uts env -i PATH="/run/bin:/usr/sbin:/usr/bin:/sbin:/bin" "${@:2}"
}

stop_daemons() {
  local status=$? pid
  [ $status = 0 ] || tail -n 20 /run/logs/* >&2 || true
  # The agent removes its control groups only if it stops in an orderly way.
  for pid in $(tac /run/daemons); do
    kill "$pid" || continue
    for _ in {1..100}; do
      kill -0 "$pid" 2>/dev/null || break
      sleep 0.1
    done
  done
  exit $status
}

# A new /run also hides the real machine's systemd.
mount -t tmpfs -o mode=755 tmpfs /run
mkdir /run/{bin,machines,logs,laptop}
touch /run/daemons
trap stop_daemons EXIT
# Mount the executables where every user can reach them.
executable=$(realpath "$(command -v remuda)")
for program in "$executable" "$executable-supervisor"; do
  [ -e "$program" ] || continue
  name=remuda${program#"$executable"}
  touch "/run/bin/$name"
  mount --bind "$program" "/run/bin/$name"
done

ip link add switch type bridge
ip link set switch up
for name in "${!addresses[@]}"; do
  unshare --mount --net --uts sleep infinity &
  echo $! | tee "/run/machines/$name" >"/run/machines/${addresses[$name]}"
  until [ "$(cat /proc/$!/comm)" = sleep ]; do sleep 0.01; done
  ip link add "$name" type veth peer name eth0 netns $!
  ip link set "$name" master switch up
  mkdir -p "/run/etc/$name"/{upper,work} "$work/disks/$name"
  on "$name" sh -ec "
    echo $name >/proc/sys/kernel/hostname
    ip address add ${addresses[$name]}/24 dev eth0; ip link set eth0 up; ip link set lo up
    mount -t overlay -o lowerdir=/etc,upperdir=/run/etc/$name/upper,workdir=/run/etc/$name/work overlay /etc
    mount --bind '$work/disks/$name' /var/lib
    rm -rf /etc/remuda
    id remuda >/dev/null 2>&1 || echo 'remuda:x:64123:64123::/var/lib/remuda:/usr/sbin/nologin' >>/etc/passwd"
done

# ssh HOST sudo COMMAND...: stands in for a remote login. If the command says how to start a daemon, this does so.
ssh() {
  local host=$1 output status=0 daemon
  [ "$2" = sudo ] || { echo "the guide runs a remote command without sudo: $*" >&2; return 1; }
  { output=$(on "$host" "${@:3}" 2>&1 >&3) || status=$?; } 3>&1
  [ -z "$output" ] || echo "$output" >&2
  daemon=$(sed -n 's/^no service was started.*, run: //p' <<<"$output")
  if [ -n "$daemon" ]; then
    on "$host" REMUDA_AGENT__DRAIN=true sh -c "echo \$\$ >>/run/daemons; exec $daemon" </dev/null &>"/run/logs/$host" &
  fi
  return $status
}

remuda() {
  on laptop HOME=/run/laptop REMUDA_CLUSTER="${REMUDA_CLUSTER:-}" \
    setpriv --reuid 65534 --regid 65534 --clear-groups env -C /run/laptop remuda "$@"
}

chown 65534:65534 /run/laptop
cd /run/laptop
# shellcheck source=/dev/null
source "$work/guide.sh"

remuda cluster status --check >&2
echo "replicas: $(remuda cluster status -o json | grep -cE '"role": "(LEADER|FOLLOWER)"')"
echo "workers: $(remuda worker list -o jsonl | wc -l)"
reason() { remuda --endpoints 10.0.0.1:7400 "$@" pool list 2>&1 | sed -n 's/^reason: //p' || true; }
echo "plain text: $(reason)"
echo "no account: $(reason --ca .config/remuda/ca/prod/ca.pem)"
