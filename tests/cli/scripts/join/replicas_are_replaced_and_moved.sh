# Tests changes of replicas after which a replica's position in the list differs from its id.
#: timeout 180
#: use basics
#: use replicas

cd; export XDG_CONFIG_HOME=$PWD/config REMUDA_CLUSTER=prod
init() { quiet remuda cluster init prod $(for number; do address "$number"; done) ${CHANGE:-}; }
install() { for number; do join_replica "$number"; start_replica "$number"; done; }
change_to() { CHANGE=--change init "$@"; }
complete() { for number; do join_replica "$number"; done; }
# has_members NUMBER...: complains unless the cluster has exactly these replicas. It asks the first one, because a
# removed replica responds with its outdated view until it stops.
has_members() {
  env -u REMUDA_CLUSTER remuda --endpoints "unix:$PWD/r$1/replica/admin.sock" --ca "r$1/ca.pem" cluster status -o json \
    | jq -r '.replicas[].clientEndpoint' | sort | diff - <(for number; do address "$number"; done | sort)
}
# lead NUMBER: makes a replica the leader.
lead() {
  when "remuda cluster transfer --to \$(remuda cluster status -o json \
    | jq -r '.replicas[] | select(.clientEndpoint == \"$(address "$1")\").id')"
}
start_three() {
  init 0 1 2; install 0 1 2
  when 'as_owner pool create ci --if-missing'; log_in me
}

## a founder that stays down after a power cut is replaced while a later replica leads
start_three
change_to 1 2 3; install 3; grep -F "$(address 0)" r3/server.toml config/remuda/clusters/prod.json
complete 1 2 3; has_members 1 2 3
for number in 1 2 3; do crash_replica $number; done
start_replica 2; start_replica 3; lead 3
change_to 2 3 4; install 4; complete 2 3 4; has_members 2 3 4
crash_replica 2; when 'remuda pool create after --if-missing'
#> [exit 0]

## all replicas move to new machines, and the login keeps working
mkdir ~/moving; cd ~/moving; export XDG_CONFIG_HOME=$PWD/config
start_three
change_to 3 4 5; quiet remuda pool list
install 3 4 5; complete 3 4 5; has_members 3 4 5
when 'remuda pool create after --if-missing'
init; jq -r '.endpoints[]' config/remuda/clusters/prod.json | diff - <(for number in 3 4 5; do address $number; done)
#> [exit 0]

## a founder that moves with its data keeps its id
mkdir ~/keeping; cd ~/keeping; export XDG_CONFIG_HOME=$PWD/config
start_three
crash_replica 0; mkdir r3; mv r0/replica r3/
change_to 1 2 3; install 3
when "remuda cluster status -o json | jq -e '.replicas[] | select(.clientEndpoint == \"$(address 3)\").id | tonumber == 1'"
complete 1 2 3; has_members 1 2 3
#> [exit 0]
