# Tests `remuda return` for the lease-only worker of a running `remuda acquire -- CMD`.
#: use basics
#: use resource_pool
#: dev --workers 0
#: setup create_resource_pool db && create_resource_pool pair && resource_settings db/{plain,named,inside} pair/{a,b}
#: agent agent.toml

## from a second terminal
start_holder plain --ttl 9s; remuda return db/plain 2> /dev/null | grep ^result; wait $!
#> result{}Accepted
#> [exit 125]
history_of plain
#> write stopped reset

## with the job's name, and a deadline that is too distant to wait for
quiet remuda pool update db --set lease.stop_grace=10m
start_holder named --ttl 9s; quiet remuda return named --job named; wait; history_of named
#> write stopped reset

## from inside the command
remuda acquire --pool db/inside --wait 1m -- remuda return db/inside | grep ^result
#> result{}Accepted

## from inside a command with several workers, which outlives the returned lease
remuda acquire --pool pair --count 2 --ttl 9s --wait 1m --stop-before-expiry -- \
  sh -c 'remuda return $REMUDA_2_WORKER | grep ^result; sleep 8; echo continues' 2> /dev/null
#> result{}Accepted
#> continues
