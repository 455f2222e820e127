# Tests that a job has its own ports, and reaches everything that its host does except the loopback interface.
#: requires is_root && type setpriv socat pasta pgrep curl /usr/bin/python3 && unshare -mn true
#: use basics
#: use isolation
#: unshare

# Starts servers on a private port, on a listed one and on the LAN, where the host has its own name and an alias.
servers() {
  isolated_host; serve 127.0.0.1 5432 database; serve 127.0.0.1 3128 proxy; serve 10.9.0.1 443 mirror
  hostname build-1; printf '127.0.0.1 localhost\n10.9.0.1 build-1 mirror.example\n' > /mnt/hosts; mount --bind /mnt/hosts /etc/hosts
}
REACH='for server in 127.0.0.1:5432 localhost:3128 mirror.example:443; do socat -u TCP:$server - 2> /dev/null || echo none; done | xargs'
# The server closes first and does not set SO_REUSEADDR, so on the host its port would be blocked for a minute.
# The last client writes although nobody reads, which a host's buffers allow.
LISTEN='python3 -c "
import socket
for port in 80, 5432:
    server = socket.socket(); server.bind((socket.gethostname(), port)); server.listen()
    client = socket.create_connection(server.getsockname()); server.accept()[0].close(); client.recv(1)
socket.create_connection(server.getsockname(), timeout=20).sendall(bytes(2_000_000))
print(\"bound\")"'

# check KIND: tries the servers, and listens in two jobs in a row.
check() { servers; agent "$1" 'host_ports = [3128]'; job "$REACH"; job "$LISTEN"; job "$LISTEN"; }

# Prints the IDs of the pasta processes of this case.
pasta_ids() { pgrep -P "$(pgrep -d , --ns $$ --nslist uts -f '^/proc/.*keep_network')"; }

## a root agent
check root
#> none proxy mirror
#> bound
#> bound

## an ordinary user's agent
check user
#> none proxy mirror
#> bound
#> bound

## the agent can choose the host's network
servers; agent root 'network = "host"'; job "$REACH"
#> database proxy mirror

## listed ports work while the host is offline, and the network follows when it returns
servers; ip link set lan down; agent user 'host_ports = [3128]'; job "$REACH"; ip link set lan up; job "$REACH"
#> none proxy none
#> none proxy mirror

## a host whose only route is a VPN, which has no hardware address
servers; ip link delete lan; ip tuntap add dev vpn mode tun; ip address add 10.9.0.1/24 dev vpn; ip link set dev vpn up
agent root; job "$REACH"
#> none none mirror

## a forwarded connection is not root's
isolated_host; agent root "host_ports = [${REMUDA_ENDPOINTS##*:}]"
job "REMUDA_ENDPOINTS=$REMUDA_ENDPOINTS /mnt/remuda pool list 2>&1 | grep -o -m 1 TOKEN_NEEDED"
#> TOKEN_NEEDED

## a response that is cut off does not look whole
isolated_host; /usr/bin/python3 -c '
import socket, struct
client = socket.create_server(("127.0.0.1", 3131)).accept()[0]
client.recv(999); client.sendall(b"HTTP/1.0 200 OK\r\n\r\nfirst half")
client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0)); client.close()' &
when 'ss -ltn | grep :3131'; agent root 'host_ports = [3131]'; job 'curl -s -o /dev/null 127.0.0.1:3131'
#> [exit 56]

## the resolvers on the host's loopback interface keep their addresses
isolated_host; printf 'nameserver 127.0.0.53\nnameserver 127.0.0.1\n' > /mnt/resolvers; mount --bind /mnt/resolvers /etc/resolv.conf
socat UDP-RECVFROM:53,bind=127.0.0.53,fork 'SYSTEM:read question; echo answer' & SERVERS+=($!); when 'ss -lun | grep :53'
serve 127.0.0.1 53 long; agent root
job 'echo question | socat -t 20 - UDP:127.0.0.53:53,readbytes=7; socat -u TCP:127.0.0.1:53 -; cmp /mnt/resolvers /etc/resolv.conf'
#> answer
#> long

## a lease's commands share the network, which outlives the agent for as long as they run
servers; agent user 'host_ports = [3128]'; quiet remuda acquire --wait 30s
remuda exec -- sh -c 'socat TCP-LISTEN:8080,fork "SYSTEM:echo own" > /dev/null 2>&1 &'
kill -9 $AGENT; wait $AGENT 2> /dev/null; agent user 'host_ports = [3128]'; when 'remuda exec -- socat -u TCP:localhost:8080 -'
remuda exec -- sh -c "$REACH"; started=$(pasta_ids | xargs); quiet remuda return
#> none proxy mirror
stop_agent; when "! ps -o stat= -p '${started:?}' | grep -v Z"
#> [exit 0]

## the next job gets a new network if pasta has died
servers; agent root; when_workers available 1; first=$(pasta_ids); kill -9 "${first:?}"
when "pasta_ids | grep -vx $first"; job "$REACH"
#> none none mirror

## pasta ends with the process that keeps its network, which has a name
servers; agent user; when_workers available 1; first=$(pasta_ids); keeper=$(ps -o ppid= -p "${first:?}" | xargs); ps -o comm= -p "$keeper"
#> remuda-network
kill -9 "$keeper"; when "! ps -o stat= -p $first | grep -v Z"; job "$REACH"
#> none none mirror

## the network survives the end of a process that pasta has left during its setup
servers; mkdir /mnt/bin; printf '#!/bin/sh\nsleep 99 &\nexec /usr/bin/pasta "$@"\n' > /mnt/bin/pasta; chmod 755 /mnt/bin{,/pasta}
AGENT_PATH=/mnt/bin:/usr/bin agent root; quiet remuda acquire --wait 30s; remuda exec -- sh -c 'sleep 99 > /dev/null 2>&1 &'
orphan=$(ps -o pid=,comm= -p "$(pasta_ids | xargs)" | awk '$2 == "sleep" { print $1 }'); kill "${orphan:?}"; when "! ps -p $orphan"
remuda exec -- sh -c "$REACH"; quiet remuda return
#> none none mirror

## an agent that has stopped leaves no network behind
servers; agent root; when_workers available 1; first=$(pasta_ids); stop_agent; ps -o stat= -p "${first:?}"
#> [exit 1]

## an upload does not stall
isolated_host; socat -u TCP-LISTEN:9000,bind=10.9.0.1 'SYSTEM:head -c 200000000 | wc -c > /mnt/received' & agent root
job 'head -c 200000000 /dev/zero | socat -u - TCP:10.9.0.1:9000'; when '[ -s /mnt/received ]'; cat /mnt/received
#> 200000000
