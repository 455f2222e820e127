# Tests a job's network on a host that has an address, no default route and a resolver on its loopback interface.
#: requires has_fresh_roots
#: use roots
#: timeout 240
#: unshare

## servers on the host's address and on its loopback interface
add_lan; echo 'nameserver 127.0.0.53' > ~/resolv.conf; mount --bind ~/resolv.conf /etc/resolv.conf
mkdir ~/www; echo served > ~/www/page; dev --root ~/system
python3 -c 'import socket
server = socket.socket(type=socket.SOCK_DGRAM); server.bind(("127.0.0.53", 53))
header, record = map(bytes.fromhex, ["8180 0001 0001 0000 0000", "c00c 0001 0001 00000001 0004 0a090001"])
while True: query, client = server.recvfrom(512); server.sendto(query[:2] + header + query[12:] + record, client)' &
DEV+=" $!"; when 'ss -Hlun | grep :53'
for at in 10.9.0.1:81 127.0.0.1:82; do busybox httpd -f -p $at -h ~/www & DEV+=" $!"; when "curl -s $at/page"; done

job 'wget -qO- 10.9.0.1:81/page; nslookup -type=a mirror.example | grep -c 10.9.0.1'
#> served
#> 1
job 'sleep 1.2; for at in 127.0.0.1 192.0.0.1 192.0.0.3; do timeout 1 wget -qO- $at:82/page; done; true' 2> /dev/null
#> [exit 0]
remuda acquire -- bash -c 'remuda exec -- httpd -p 8083; sleep 1.2; ss -Hltn sport = :8083'
#> [exit 0]

# The firewall rule from the manual blocks jobs, but not the host.
sed -n '/^table inet remuda/,/^}/ { s/10.0.0.0/10.9.0.0/; p }' "$REPOSITORY/docs/operations/fresh-roots.md" > rule
for network in own host; do
  set_root root.network=$network; nft -f ./rule
  job 'timeout 2 wget -qO- 10.9.0.1:81/page' 2>&1 | grep -c served; curl -s 10.9.0.1:81/page; nft flush ruleset
done | xargs
#> 0 served 0 served

job 'wget -qO- 127.0.0.1:82/page; ! httpd -p 80 2> /dev/null'
#> served
fact root | grep -o "the host's [^;]*"
#> the host's network
ip link delete lan; set_root root.network=own; job 'httpd -h /etc; wget -qO- localhost/hostname'
#> w-1
