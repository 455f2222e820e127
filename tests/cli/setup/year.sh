# shellcheck shell=bash disable=SC2154 # machines.sh sets $manual.
# Takes a cluster through its first year. A job is started before each step, and all of them run until the backup is taken.
for number in 1 2 3 4; do machine "replica-$number" "10.0.0.$number"; done
for number in 1 2 3; do machine "new-$number" "10.0.1.$number"; done
machine host-1 10.0.0.11
machine balancer 10.0.0.50
add_name laptop 10.0.0.50 lb.example

jobs=()
# step NAME: follows a section of the manual while another job runs.
step() {
  remuda run --pool ci --wait 60s --detach --job "$1" -- sh -c 'until [ -e finish ]; do sleep 1; done'
  jobs+=("$1")
  follow "$1"
  report "$1: $(voters)"
}

start_balancer() {
  on balancer haproxy -D -p /run/haproxy.pid -f "$manual/haproxy.cfg" &>>/run/logs/haproxy
}

certificates() { for number in 1 2 3; do on "replica-$number" cksum /etc/remuda/replica.pem; done; }

# The cluster starts with the first replica only.
sed -i 's/ 10.0.0.2 10.0.0.3//; /^ssh 10.0.0.[23] /d; s/--workers 4/--workers 6/' "$manual/install"
follow install
report "install: $(voters)"
first_cluster=$(cluster_id)
# Most operators edit the settings sooner or later, for example to schedule backups.
on replica-1 sh -c 'echo "# Edited." >>/etc/remuda/server.toml'

step add
report "edited settings: $(on replica-1 grep -c Edited /etc/remuda/server.toml)"

start_balancer
step balancer
# From here on, the laptop reaches only the balancer.
on laptop sh -ec 'ip address flush dev eth0; ip address add 10.0.0.100/32 dev eth0; ip route add 10.0.0.50 dev eth0'
remuda account create alice --role client --invite | remuda login alice -
report "colleague: $(grep -o 'lb.example:[0-9]*' .config/remuda/clusters/alice.json)"

# The machine fails after the job has started.
sed -i '1i wipe replica-1' "$manual/reinstall"
step reinstall

before=$(certificates) processes=$(cat /run/services/*)
step renew
report "new certificates: $(certificates | grep -cvxFf <(echo "$before")), restarts: $(grep -hcvxFf <(echo "$processes") <(cat /run/services/*) || true)"

mkdir old
cp 10.0.0.[13].bundle old
step replace
report "old bundle on a member: $(refusal 'outdated' ssh 10.0.0.1 sudo remuda join - <old/10.0.0.1.bundle)"
wipe replica-3
report "old bundle on a removed replica: $(refusal 'outdated or incomplete' ssh 10.0.0.3 sudo remuda join - <old/10.0.0.3.bundle)"
remuda backup save early.tar
scp early.tar 10.0.0.3:
report "restore next to a running cluster: $(refusal 'is running at' ssh 10.0.0.3 sudo remuda join - --restore early.tar <old/10.0.0.3.bundle)"
on replica-3 test ! -e /etc/remuda
report "same cluster: $([ "$(cluster_id)" = "$first_cluster" ] && echo yes)"

has_ended() { remuda jobs "$1" -o json | field state | grep -v RUNNING; }
succeeded=()
for job in "${jobs[@]}"; do
  # The job may end before the command's own exit status has arrived.
  remuda exec "$job" -- touch finish </dev/null || true
  eventually has_ended "$job"
  if grep -q SUCCEEDED /run/last; then succeeded+=("$job"); fi
done
report "succeeded: ${succeeded[*]}"

remuda backup save remuda.tar
for number in 1 2 4; do wipe "replica-$number"; done
report "join without a backup: $(refusal 'none of its replicas responds' ssh 10.0.0.1 sudo remuda join - <10.0.0.1.bundle)"
sed -i 's/ 10\.0\.0\./ 10.0.1./' "$manual/haproxy.cfg"
kill -KILL "$(cat /run/haproxy.pid)"
eventually start_balancer
follow restore
report "restore: $(voters)"
follow update-hosts
report "after the restore: $(remuda run --pool ci --wait 60s -- echo hello)"
