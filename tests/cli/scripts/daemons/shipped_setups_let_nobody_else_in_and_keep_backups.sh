# Tests what another local user and a job can reach in each shipped setup, and that a backup appears which can be restored.
#: requires is_root && type curl socat setpriv ip
#: unshare
#: timeout 180
#: use basics

# shellcheck source=/dev/null
. "$HELPERS/shipped_setups.sh"

## remuda dev
check dev
#> accounts: not required of root and the user who started the replica
#> user: TOKEN_NEEDED
#> pages: 200 401 401 401
#> job: TOKEN_NEEDED
#> backup: restored

## sudo remuda dev also lets its user in
SUDO_UID=4712 check dev
#> accounts: not required of root and the user who started the replica
#> user: TOKEN_NEEDED
#> pages: 200 401 401 401
#> job: TOKEN_NEEDED
#> backup: restored
as_user 4712 pool list | wc -l; page_status 4712 /metrics; echo
#> 2
#> 200

## cluster/server*.toml
check example_files
#> accounts: not required of root and the user who started the replica
#> user: TOKEN_NEEDED
#> pages: 200 401 401 401
#> job: TOKEN_NEEDED
#> backup: restored

## cluster init and join
check bundle
#> accounts: required
#> user: TOKEN_NEEDED
#> pages: 200 401 401 401
#> job: TOKEN_NEEDED
#> backup: restored

## cluster/compose.yml
check compose
#> accounts: required
#> user: TOKEN_NEEDED
#> job: TOKEN_NEEDED
#> backup: restored

## cluster/k8s
check kubernetes
#> accounts: required
#> user: TOKEN_NEEDED
#> pages: 200 401 401 401
#> job: TOKEN_NEEDED
#> backup: restored
