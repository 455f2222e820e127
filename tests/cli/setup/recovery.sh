# shellcheck shell=bash
# Grows a cluster of named replicas from one to three, and then fails replicas while DNS is down or nothing is
# configured with the others. The host and the login `alice` are only ever given the first replica.
machines=(r1 r2 r3 host-1)
for number in 1 2 3; do machine "r$number" "10.0.0.$number"; done
machine host-1 10.0.0.11

# add_names MACHINE...
add_names() {
  local name number
  for name; do
    for number in 1 2 3; do add_name "$name" "10.0.0.$number" "r$number"; done
  done
}

# break_dns SERVER: makes the replicas and the host depend on a name server at this address.
break_dns() {
  local name
  for name in "${machines[@]}"; do
    on "$name" sh -ec "
      rm -f /etc/resolv.conf
      printf 'nameserver $1\noptions timeout:30 attempts:5\n' >/etc/resolv.conf
      echo 'hosts: files dns' >/etc/nsswitch.conf
      echo '127.0.0.1 localhost' >/etc/hosts"
  done
}

# make_leader MACHINE
make_leader() {
  local id
  eventually remuda cluster status --check -o json
  id=$(jq -r ".replicas[] | select(.peerEndpoint == \"$1:7401\").id" /run/last)
  [ "$id" = "$(jq -r .leaderId /run/last)" ] || eventually remuda cluster transfer --to "$id"
}

# run_job LOGIN: prints the output of a job, once one has run and its worker has been cleaned.
run_job() {
  eventually remuda --cluster "$1" run -n --pool ci --wait 10s -- echo hello
  grep -x hello /run/last
}

has_learned() { remuda --cluster alice pool list && grep -q 'r2.*r3' .config/remuda/clusters/alice.replicas; }

add_names laptop "${machines[@]}"
# Packets for 10.0.0.53 vanish, so lookups there hang.
for name in "${machines[@]}"; do on "$name" ip neighbour add 10.0.0.53 lladdr 02:00:00:00:00:53 dev eth0; done

remuda cluster init prod r1
ssh r1 sudo remuda join - <r1.bundle
ssh r1 sudo remuda account create me --role admin --invite | remuda login prod -
export REMUDA_CLUSTER=prod
remuda pool create ci
remuda account create alice --role client --invite | remuda login alice -
remuda account create hosts --role join --pools ci --invite | ssh host-1 sudo remuda join -
for address in 127.0.0.1 ::1; do
  report "listens on $address: $(on r1 bash -c "</dev/tcp/$address/7400 && </dev/tcp/$address/7401" && echo yes)"
done

remuda cluster init prod r1 r2 r3 --change
for name in r1 r2 r3; do ssh "$name" sudo remuda join - <"$name.bundle"; done
eventually on host-1 grep 'r2.*r3' /var/lib/remuda/agent/replicas.json
eventually has_learned

# The followers have never asked each other for a vote, and the agent has never connected to them.
make_leader r1
break_dns 10.0.0.53
on r1 systemctl kill remuda-server
report "while lookups hang: $(run_job alice)"

# The agent starts while the only replica in its settings is down, and that name no longer exists.
break_dns 127.0.0.1
for number in 2 3; do add_name host-1 "10.0.0.$number" "r$number"; done
on host-1 systemctl restart remuda-agent
report "after restarting the agent: $(run_job alice)"

add_names r1
on r1 systemctl start remuda-server
make_leader r2
break_dns 127.0.0.1
on r2 systemctl kill remuda-server
report "while lookups fail: $(run_job alice)"
