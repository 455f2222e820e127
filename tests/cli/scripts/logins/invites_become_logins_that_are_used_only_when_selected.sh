# Tests invites for people, saved logins, and how flags and variables select a cluster.
#: use basics
#: use logins
#: dev --secure --workers 1
create() { admin account create "$@" --out $1 > /dev/null; }

## an invite that was wrapped in an email is saved privately
admin account create alice --role client --invite | fold -w 60 | sed 's/^/  /; s/$/\r/' > invite
for _ in 1 2; do remuda login prod - < invite 2> /dev/null | grep account; done
#> account{}alice
#> account{}alice
stat -c %a ~/.config/remuda/clusters{,/prod.json}
#> 700
#> 600
remuda run --cluster prod --wait 30s -- echo hello
#> hello

## flags override variables
REMUDA_CLUSTER=prod account_of remuda
#> alice
REMUDA_CLUSTER=other REMUDA_ENDPOINTS=unix:none REMUDA_TOKEN_FILE=~/dev/admin.token account_of remuda --cluster prod
#> alice
REMUDA_CLUSTER=prod account_of admin
#> admin
REMUDA_CLUSTER=prod REMUDA_ENDPOINTS='' REMUDA_TOKEN='' account_of remuda
#> alice

## the saved token never goes to other endpoints
refusal 2 remuda account token
#> error: select a saved login{}
export REMUDA_CLUSTER=prod; refusal 6 remuda --endpoints $ENDPOINTS --ca ~/dev/certs/ca.pem pool list
#> error: this cluster requires an access token
refusal 2 remuda --cluster prod pool list --endpoints $ENDPOINTS
#> error: --cluster {} cannot be combined with --endpoints
refusal 2 remuda --token-file ~/dev/admin.token pool list
#> error: REMUDA_CLUSTER {} --ca or --token-file
REMUDA_ENDPOINTS=$ENDPOINTS refusal 2 remuda pool list
#> error: both REMUDA_CLUSTER and REMUDA_ENDPOINTS are set{}
refusal 2 remuda --cluster prd pool list
#> error: {} named prd (saved logins: prod){}

## a command under `acquire` uses the same cluster
REMUDA_ENDPOINTS=unix:none remuda --cluster prod acquire --wait 30s -- remuda exec -- echo one
#> one
REMUDA_CLUSTER=other admin acquire --wait 30s -- remuda exec -- echo two
#> two

## completion offers logins and queries the selected cluster
tab() { _REMUDA_COMPLETE=fish remuda -- remuda "$@" | cut -f 1; }
tab --cluster p
#> prod
when '[ "$(tab --cluster prod pool get d)" = default ]'

## an unusable invite changes nothing
cat ~/.config/remuda/clusters/* > before
create old --role client --expires 1s --invite; when '! remuda login probe old'; remuda logout probe 2> /dev/null
refusal 6 remuda login prod old
#> error: the invite has expired{}
admin account create bob --role client --invite > gone; admin account remove bob > /dev/null
refusal 6 remuda login prod gone
#> error: the invite was revoked{}
admin account create build-hosts --role join --invite > machines; refusal 2 remuda login prod machines
#> error: this invite is for worker hosts{}
quiet remuda cert ca; on_socket --ca certs/ca.pem account create x --role client --invite > foreign
refusal 2 remuda login prod foreign
#> error: the invite belongs to another cluster than the saved login prod{}
refusal 7 remuda login new foreign
#> error: cannot verify that the invite's cluster is at {}
head -c 500 gone > short; refusal 2 remuda login prod short
#> error: short: the invite is truncated{}
refusal 2 remuda login prod ~/dev/admin.token
#> error: {}: contains no invite or bundle{}
refusal 2 remuda login prod "$(cat gone)"
#> error: an invite or bundle is a secret{}standard input
cat ~/.config/remuda/clusters/* | diff before -

## creating an invite file can be repeated, and only host invites expire by default
create fleet --role join --invite; cp fleet before; create fleet --role join --invite
cmp before fleet && stat -c %a fleet
#> 600
admin account list -o jsonl | grep expiresAt | grep -oE '"name":"(fleet|alice)"'
#> "name":"fleet"
refusal 2 on_socket account create y --role client --invite
#> error: an invite needs the CA certificate{}

## repeating `account create` does not revive a revoked or expired invite
invite() { create "$@" --role client --invite; }
invite leaked; admin account remove leaked > /dev/null; refusal 2 invite leaked
#> error: leaked contains an invite that is no longer valid{}
invite brief --expires 1s; when '! remuda login brief brief'; refusal 2 invite brief
#> error: brief contains an invite that is no{}

## repeating `account create` does not revive a revoked or expired token
works() { with_token $1 pool list &> /dev/null; }
create bot --role client; cp bot copy; admin account remove bot > /dev/null; refusal 2 create bot --role client
#> error: bot contains a token that is no longer valid{}
rm bot; create bot --role client; works bot && ! works copy
#> [exit 0]
create short --role client --expires 1s; when '! works short'
refusal 2 create short --role client --expires 1s; ! works short
#> error: short contains a token that is no{}

## repeating `account create` with other options is refused
create ops --role admin; create ops --role admin; refusal 2 create ops --role viewer
#> error: account ops already exists with another value of --role{}
for option in '--pools ci' '--team web' '--expires 1h'; do refusal 2 create ops --role admin $option; done
#> error: {} of --pools{}
#> error: {} of --team{}
#> error: {} of --expires{}
create racks --role join --invite; refusal 2 create racks --role join --invite --expires 90d
#> error: account racks {} of --expires{}
refusal 2 create racks --role join --invite --uses 2
#> error: {} of --uses{}

## the file of a removed account does not pass for its successor
create twice --role client; admin account remove twice > /dev/null
admin account create twice --role client --out second > /dev/null
refusal 4 admin account create twice --role client --out twice
#> error: account twice already exists

## logging out
remuda --cluster prod account token
#> remuda_alice_{}
remuda logout prod 2> /dev/null; refusal 3 remuda logout prod
#> error: there is no saved login named prod
