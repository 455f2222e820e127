# Tests an agent and two clients whose load balancer keeps their connections to a replica that has lost its peers.
#: requires is_root && type ip nft setpriv && unshare -n true
#: use basics
#: use python
#: requires has_python_tools
#: setup install_python_client
#: unshare
#: timeout 120

# Sends new connections for the balancer's address to this replica. Established connections stay where they are.
balance_to() { nft "flush chain ip lab balancer; add rule ip lab balancer ip daddr 127.0.0.10 dnat to 127.0.0.$1"; }

## the jobs are returned, and their workers cleaned, through another replica
ip link set lo up
nft 'add table ip lab
  add chain ip lab balancer { type nat hook output priority -100; }
  add chain ip lab firewall { type filter hook output priority 0; }
  add rule ip lab firewall tcp dport 7400 ct original ip daddr != 127.0.0.10 reject with tcp reset'
balance_to 3
export REMUDA_ENDPOINTS=127.0.0.10:7400
trap '{ kill -KILL $(jobs -p); wait; } 2> /dev/null' EXIT

for i in 1 2 3; do
  # The balancer rewrites addresses, so a replica cannot find its callers' sockets.
  printf '%s\n' "data_dir = '$HOME/replica-$i'" 'access.required = false' \
    "cluster = ['1=127.0.0.1:7401,7400', '2=127.0.0.2:7401,7400', '3=127.0.0.3:7401,7400']" \
    "listen = { client = '127.0.0.$i:7400', peer = '127.0.0.$i:7401', admin = '127.0.0.$i:7402' }" > $i.toml
  # The firewall recognizes a replica's packets by its group.
  setpriv --regid 700$i --clear-groups remuda server --config $i.toml &> $i.log &
done
when 'remuda pool get ci || remuda pool create ci'
agent_settings agent 'listen = "127.0.0.1:7500"' "$(worker ci one)" "$(worker ci two)"
remuda agent --config ~/agent.toml &> agent.log &

mkfifo input; exec 3<> input
remuda run --pool ci --wait 1m --wait-clean -- sh -c 'echo started; read -r line' < input &> job.log & job=$!
mkfifo python-input; exec 4<> python-input
python -u - 5< python-input &> python.log << 'END' & python_job=$!
import os, remuda
with remuda.connect() as client, client.lease("ci", wait=60) as worker:
    print("started")
    os.read(5, 1)
    worker.give_back()
END
when 'grep started job.log && grep started python.log'

balance_to 1
nft 'add rule ip lab firewall tcp dport 7401 ip daddr 127.0.0.3 drop
  add rule ip lab firewall tcp dport 7401 meta skgid 7003 drop'
echo >&3; echo >&4; wait $job || cat job.log; wait $python_job || cat python.log
when_workers available 2
#> [exit 0]
