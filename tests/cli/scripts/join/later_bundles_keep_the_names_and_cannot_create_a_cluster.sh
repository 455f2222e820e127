# Tests repeating `remuda cluster init` for an existing cluster, whose ports `join` finds closed.
#: use basics
#: use join
export XDG_CONFIG_HOME=$PWD/config
ca=config/remuda/ca/prod first=127.0.0.1:$FIRST_PORT bundle=127.0.0.1-$FIRST_PORT.bundle
init() { remuda cluster init prod "$@"; }
log_in() {
  mkdir -p config/remuda/clusters
  jq -n --arg first $first --rawfile ca $ca/ca.pem '{endpoints: [$first], $ca, token: ("remuda_me_" + "07" * 32)}' \
    > config/remuda/clusters/$1.json
}
quiet init $first --tls-name lb.example; joins $bundle

## a renewal keeps the balancer's name until it is removed
quiet init; joins $bundle; remuda cert show node/replica.pem | grep -c lb.example
#> 1
quiet init --remove-tls-name lb.example; joins $bundle; remuda cert show node/replica.pem | grep lb.example
#> [exit 1]

## release 0.2.0 did not record the name
rm $ca/cluster.json; echo $first > $ca/replicas; sleep 1; quiet init; refused 2 remuda join $bundle --dir node
#> error: the installed certificate is valid for lb.example, but the bundle's is not{}

## any login shows that the cluster has run
quiet init; quiet remuda join $bundle --dir before; log_in colleague
quiet init; quiet remuda join $bundle --dir after; grep bootstrap {before,after}/server.toml
#> after/server.toml:bootstrap = false

## a change needs confirmation, and the login drops an address at which the cluster is down
second=127.0.0.1:$((FIRST_PORT + 40)); log_in prod; refused 2 init $second
#> error: the cluster prod was created with other replicas{} add --change{}
exits 0 'the login works only once' init $second --change > /dev/null
jq -r '.endpoints[]' config/remuda/clusters/prod.json | diff - <(echo $second)
cut -d . -f 1 ${second/:/-}.bundle
#> remuda_bundle_v2

## a lost CA is not replaced by accident, and can be replaced on purpose
log_in prod; rm -r $ca $bundle; refused 2 init $first; ls config/remuda/ca
#> error: the CA of the cluster prod is not in {} Restore that directory from your backup{}
quiet remuda cert ca --dir $ca; refused 2 init
#> error: the replicas of the cluster prod are not recorded{}
quiet init $first --change --tls-name lb.example; refused 2 remuda join $bundle --dir node
#> error: the bundle belongs to another cluster{} may hold the cluster's only data
cat $ca/ca.pem >> node/ca.pem; joins $bundle

## a restore checks the backup first, and never overwrites data
echo text > backup; refused 2 remuda join $bundle --dir node --restore backup
#> error: backup: {}
mkdir -p node/replica/replica; refused 2 remuda join $bundle --dir node --restore backup
#> error: {} holds a replica's data{}
