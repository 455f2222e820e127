# Tests the files that `remuda cluster init` and `remuda join` write, without starting a daemon.
#: use basics
#: use join
template=$REPOSITORY/packaging/etc/server.toml ca=~/.config/remuda/ca/prod
quiet remuda cluster init prod 127.0.0.1 127.0.0.2 127.0.0.3
# No connection is made to this address, because `join` only calls the other replicas.
quiet remuda cluster init remote 192.0.2.1

## secrets are private, and the CA's key is in no bundle
umask 077; joins 127.0.0.1.bundle; stat -c '%a %n' 127.0.0.1.bundle node node/* $ca/ca.key
#> 600 127.0.0.1.bundle
#> 755 node
#> 644 node/ca.pem
#> 600 node/replica.key
#> 644 node/replica.pem
#> 644 node/server.toml
#> 600 {}/ca.key
cut -d . -f 2 127.0.0.1.bundle | base64 -d 2> /dev/null | grep -o 'BEGIN PRIVATE'
#> BEGIN PRIVATE
cmp -s node/replica.key $ca/ca.key
#> [exit 1]

## the package's template is replaced, and repeating changes nothing
mkdir node; cp "$template" node; fold -w 70 127.0.0.1.bundle | joins -; grep ^replica_id node/server.toml
#> replica_id = 1
unchanged joins 127.0.0.1.bundle

## edits survive
mkdir node; { echo '# mine'; cat "$template"; } > node/server.toml; refused 2 remuda join 127.0.0.1.bundle --dir node
#> error: {}/server.toml was edited {} not overwritten{}
rm node/*; joins 127.0.0.1.bundle; echo '# mine' >> node/server.toml
remuda join 127.0.0.1.bundle --dir node 2>&1 | grep kept
#> kept {}
tail -n 1 node/server.toml
#> # mine
refused 2 remuda join 127.0.0.1.bundle --dir node --listen 0.0.0.0
#> error: {} was edited{}

## a truncated or foreign bundle changes nothing
head -c 900 127.0.0.1.bundle | refused 2 remuda join - --dir node
#> error: standard input: the bundle is truncated{}
refused 2 remuda join 192.0.2.1.bundle --dir node; [ ! -e node ]
#> error: {} 192.0.2.1, which is not an address of this machine{}
joins 127.0.0.1.bundle; refused 2 remuda join 127.0.0.2.bundle --dir node
#> error: this bundle is for replica 2 {}
quiet remuda cluster init test 127.0.0.1 --dir test; refused 2 remuda join test/127.0.0.1.bundle --dir node
#> error: the bundle belongs to another cluster{}
refused 2 remuda login prod 127.0.0.1.bundle
#> error: this is a replica's bundle{}

## a replica behind NAT remembers its listen address
joins 192.0.2.1.bundle --listen 0.0.0.0; joins 192.0.2.1.bundle; grep -E '^(client|peer|admin)' node/server.toml
#> client = "0.0.0.0:7400"
#> peer = "0.0.0.0:7401"
#> admin = "127.0.0.1:7402"

## a cluster cannot start larger than it may grow
refused 2 remuda cluster init large r{1..8}
#> error: a cluster has at most 7 replicas{}

## a CA is never shared or replaced by accident
refused 2 remuda cluster init prod r1 r2 r3
#> error: the cluster prod was created with other replicas{}
refused 2 remuda cluster init other 127.0.0.1
#> error: {}127.0.0.1.bundle already exists{}
refused 2 remuda cluster init 10.0.0.1 10.0.0.2
#> error: a cluster's name must be{}
refused 2 remuda cluster init other r1 r1
#> error: r1 is listed twice{}
refused 2 remuda cluster init other r1 --tls-name 'a b'
#> error: "a b" is not a valid host{}
ls -m ~/.config/remuda/ca
#> prod, remote, test
