# Tests a container that is connected as Docker would do it, through a nested network behind NAT on the root's address.
#: requires has_fresh_roots
#: use roots
#: timeout 240
#: unshare

## a server on another machine, whose acknowledgements are slightly delayed
unshare --net python3 -c 'import socket, time
server = socket.create_server(("", 81)); server.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 0)
while True: peer, _ = server.accept(); peer.recv(99); time.sleep(0.01); peer.sendall(b"served\n"); peer.close()' &
server=$!; dev --root ~/system; DEV+=" $server"; when "grep :0051 /proc/$server/net/tcp"
ip link add lan type veth peer name far netns $server; ip address add 10.9.0.2/24 dev lan; ip link set lan up
nsenter --net --target $server sh -c 'ip address add 10.9.0.1/24 dev far; ip link set far up'

job_pid() { find "$(groups_of)" -name cgroup.procs -exec cat {} + | grep -xFf <(pgrep -x sleep); }
set_root root.on_demand=true; remuda run --wait 20s -- sleep 600 2> /dev/null & DEV+=" $!"; when job_pid
unshare --net sleep 600 & container=$!; DEV+=" $!"; when "grep sleep /proc/$container/comm"
nsenter --net --target $(job_pid) sh -c "ip link add bridge type veth peer name eth0 netns $container
  ip address add 172.17.0.1/16 dev bridge; ip link set bridge up; echo 1 > /proc/sys/net/ipv4/ip_forward
  nft 'table ip nat { chain out { type nat hook postrouting priority 100; oifname eth0 masquerade; }; }'"

nsenter --net --target $container bash -c '
  ip address add 172.17.0.2/16 dev eth0; ip link set eth0 up; ip route add default via 172.17.0.1
  for n in {1..30}; do timeout 5 bash -c "exec 3<> /dev/tcp/10.9.0.1/81; echo >&3; cat <&3" || break; done' | uniq -c
#>      30 served
