# Tests the forms of the installation's commands that configuration management can repeat.
#: use basics
#: use join
set -o pipefail
init() { quiet remuda cluster init prod 127.0.0.1:$FIRST_PORT "$@"; }
changed() { remuda join ./*.bundle --dir node --no-start -o json "$@" 2> /dev/null | jq .changed; }
create_me() {
  remuda --endpoints unix:$PWD/node/replica/admin.sock --ca node/ca.pem account create me --invite --if-missing "$@"
}
invite_hosts() { remuda account create hosts --role join --pools ci --invite --out hosts --replace "$@" > /dev/null; }

## a cluster that has not run
cd; init --if-missing; changed; init --if-missing; changed
#> true
#> false

## a running cluster
cd; remuda server --config node/server.toml 2> server.log &
trap 'kill $!; wait' EXIT
when 'grep "WARN.*not ready.*accounts are required" server.log'
refusal 2 remuda login prod - --if-missing < /dev/null
#> error: {}is empty{}
for _ in 1 2; do create_me --role admin | quiet remuda login prod - --if-missing; done
#> account me already exists, and its access token cannot be shown again
when 'grep "this replica is ready" server.log'; refusal 2 create_me --role viewer
#> error: account me already exists, but with another value of --role{}

export REMUDA_CLUSTER=prod
for ttl in 45s 50s; do remuda pool create ci --if-missing --set lease.ttl=$ttl -o json | jq -r .pool.spec.lease.ttl; done
#> 45s
#> 45s
remuda account create bot --role client --pools 'ci,c*,typo,gpu-*' --out bot > /dev/null
#> warning: no pool matches typo yet{}
#> warning: no pool matches gpu-* yet{}

# An invite is replaced only if it has expired or its file is gone.
invite_hosts --expires 1s; when '! remuda join hosts --dir probe'; invite_hosts
#> revoked the previous token of account hosts{}
cp hosts old; invite_hosts; cmp hosts old; rm hosts; invite_hosts; refused 6 remuda join old --dir node
#> revoked the previous token of account hosts{}
#> error: the invite was revoked{}
refusal 2 remuda account create me --role join --replace; refusal 2 remuda account create me --role admin --replace
#> error: account me does not have the role join, so it is not replaced
#> error: --replace needs --role join{}

# A change of an invite's endpoints is reported.
invite_hosts --advertise lb.example:443; invite_hosts
#> changed the endpoints in hosts from 127.0.0.1:{} to lb.example:443{}
#> changed the endpoints in hosts from lb.example:443 to 127.0.0.1:{}

# A certificate is replaced for a renewal, a new name or a damaged key.
init --if-missing; changed
#> false
init; changed; init --if-missing --tls-name lb.example; changed; init --if-missing; echo > node/replica.key; changed
#> true
#> true
#> true

# The admin address is remembered.
changed --admin 127.0.0.2:9100; changed; joins hosts --share-machine --admin 127.0.0.2; joins hosts; grep -h ^admin node/*.toml
#> true
#> false
#> admin = "127.0.0.2:7502"
#> admin = "127.0.0.2:9100"
