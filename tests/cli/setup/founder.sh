# shellcheck shell=bash
# Reinstalls the first machine of a cluster that has grown, with the bundle that created the cluster.
for number in 1 2 3; do machine "replica-$number" "10.0.0.$number"; done
remuda cluster init prod 10.0.0.1
cp 10.0.0.1.bundle founding
ssh 10.0.0.1 sudo remuda join - <founding
ssh 10.0.0.1 sudo remuda account create me --role admin --invite | remuda login prod -
export REMUDA_CLUSTER=prod
first_cluster=$(cluster_id)
follow add
voters

wipe replica-1
ssh 10.0.0.1 sudo remuda join - <founding
voters
own_cluster=$(on replica-1 remuda --endpoints unix:/var/lib/remuda/replica/admin.sock cluster status -o json | field clusterId)
report "same cluster: $([ "$own_cluster" = "$first_cluster" ] && echo yes)"
