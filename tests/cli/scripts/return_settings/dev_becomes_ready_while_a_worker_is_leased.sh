# Tests that `remuda dev` does not wait for a leased worker when it restarts.
#: dev

## a long lease
remuda acquire --ttl 1h --lease-file lease.json &> /dev/null
#> [exit 0]

#: stop-dev
#: dev
