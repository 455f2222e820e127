# Tests that a job has its own ports, and reaches everything that its host does except the loopback interface.
#: requires is_root && type setpriv socat pasta pgrep /usr/bin/python3 && unshare -mn true
#: use basics
#: use isolation
#: unshare

# Starts servers on a private port, on a listed one and on the LAN.
servers() { isolated_host; serve 127.0.0.1 5432 database; serve 127.0.0.1 3128 proxy; serve 10.9.0.1 443 mirror; }
REACH='for server in 127.0.0.1:5432 localhost:3128 10.9.0.1:443; do socat -u TCP:$server - 2> /dev/null || echo none; done | xargs'
# The server closes first and does not set SO_REUSEADDR, so on the host its port would be blocked for a minute.
LISTEN='python3 -c "
import socket
for port in 80, 5432:
    server = socket.socket(); server.bind((socket.gethostname(), port)); server.listen()
    client = socket.create_connection(server.getsockname()); server.accept()[0].close(); client.recv(1)
print(\"bound\")"'

# check KIND: tries the servers, and listens in two jobs in a row. The host's name has the host's address.
check() {
  servers; hostname build-1; printf '127.0.0.1 localhost\n10.9.0.1 build-1\n' > /mnt/hosts; mount --bind /mnt/hosts /etc/hosts
  agent "$1" 'host_ports = [3128]'; job "$REACH"; job "$LISTEN"; job "$LISTEN"
}

# Prints the IDs of the pasta processes of this case.
pasta_ids() { pgrep -P "$(pgrep -d , --ns $$ --nslist uts -f keep_network)"; }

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

## a forwarded connection is not root's
isolated_host; agent root "host_ports = [${REMUDA_ENDPOINTS##*:}]"
job "REMUDA_ENDPOINTS=$REMUDA_ENDPOINTS /mnt/remuda pool list 2>&1 | grep -o -m 1 'needs* an account\|UNAUTHENTICATED\|token'"
#> {}

## a resolver on the host's loopback interface is reached, even through a link
isolated_host; echo 'nameserver 127.0.0.53' > /run/stub.conf; mkdir /mnt/upper /mnt/work
mount -t overlay -o lowerdir=/etc,upperdir=/mnt/upper,workdir=/mnt/work private /etc; ln -sf /run/stub.conf /etc/resolv.conf
socat UDP-RECVFROM:53,bind=127.0.0.53,fork 'SYSTEM:read question; echo answer' & SERVERS+=($!); when 'ss -lun | grep :53'
agent root; job 'echo question | socat -t 20 - "UDP:$(cut -d " " -f 2 /etc/resolv.conf):53,readbytes=7"'
#> answer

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

## an upload does not stall
isolated_host; socat -u TCP-LISTEN:9000,bind=10.9.0.1 'SYSTEM:head -c 200000000 | wc -c > /mnt/received' & agent root
job 'head -c 200000000 /dev/zero | socat -u - TCP:10.9.0.1:9000'; when '[ -s /mnt/received ]'; cat /mnt/received
#> 200000000
