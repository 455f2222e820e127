# shellcheck shell=bash
# Joins hosts with unusual addresses to a replica that is known by name, and hosts that cannot serve any worker.
machine build1 10.0.0.1
# Debian maps a machine's own name to a loopback address.
add_name build1 127.0.1.1 build1
add_name laptop 10.0.0.1 build1
on build1 ip address add fd00::1/64 dev eth0 nodad
for number in 1 2 3 4; do machine "host-$number" "10.0.0.1$number"; done
for number in 1 3 4; do add_name "host-$number" 10.0.0.1 build1; done
add_name host-2 fd00::1 build1
on host-2 ip address add fd00::12/64 dev eth0 nodad

remuda cluster init solo build1
ssh build1 sudo remuda join - --listen :: <build1.bundle
ssh build1 sudo remuda account create me --role admin --invite | remuda login solo -
export REMUDA_CLUSTER=solo
remuda pool create ci
for pool in ci gpu; do remuda account create "$pool" --role join --pools "$pool" --invite --out "$pool.invite"; done

# worker_field HOST NAME
worker_field() { remuda worker list --selector "host=$1" -o json | field "$2"; }
address() { worker_field "$1" executionEndpoint | sed 's,https://,,; s/#.*//'; }
has_address() { [ "$(address "$1")" = "$2" ]; }
# Prints the address of a host's agent, and the output of a job there.
try_host() { echo "$(address "$1") $(remuda run --pool "${2:-ci}" --selector "host=$1" --wait 60s -- echo hello)"; }

[ "$(refusal 'is a replica already' ssh build1 sudo remuda join - <ci.invite)" = 'is a replica already' ]
ssh build1 sudo remuda join - --share-machine <ci.invite
report "on the replica's machine: $(try_host build1)"

ssh host-1 sudo remuda join - <ci.invite
on host-1 sh -ec 'ip address delete 10.0.0.11/16 dev eth0; ip address add 10.0.0.99/16 dev eth0'
eventually has_address host-1 10.0.0.99:7500
report "after a change of address: $(try_host host-1)"

ssh host-2 sudo remuda join - <ci.invite
report "with IPv6 only: $(try_host host-2)"

report "on loopback: $(refusal 'other machines cannot reach' ssh host-3 sudo remuda join - --listen 127.0.0.1 <ci.invite)"
report "another pool: $(refusal 'cannot serve the pool gpu' ssh host-1 sudo remuda join - --pool gpu <gpu.invite)"

remuda run --pool ci --selector host=host-2 --wait 60s --detach --job long -- sleep 4711
remuda account remove "agents/$(worker_field host-2 agent)" --stop
has_no_job() { ! pgrep -fx 'sleep 4711'; }
eventually has_no_job
report "stopped with its host: $(remuda jobs long -o json | field state)"

# Each of these waits for a while in case the refusal passes, so they run concurrently.
on host-1 tar -C /var/lib -c remuda/agent/{agent,place,names}.json remuda/agent/readiness | on host-4 tar -C /var/lib -x
on host-2 systemctl restart remuda-agent
waiting=()
refusal POOL_NOT_FOUND ssh host-3 sudo remuda join - <gpu.invite >missing &
waiting+=($!)
refusal identity ssh host-4 sudo remuda join - <ci.invite >copied &
waiting+=($!)
refusal 'Make another join token' ssh host-2 sudo remuda join - <ci.invite >removed &
wait $! "${waiting[@]}"
report "missing pool: $(cat missing)"
report "copied state: $(cat copied)"
report "removed agent: $(cat removed)"

remuda pool create gpu
ssh host-3 sudo remuda join - <gpu.invite
report "once the pool exists: $(try_host host-3 gpu | cut -d ' ' -f 2)"
