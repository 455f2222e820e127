# Tests that a host's failed health check closes all of its workers.
#: use basics
#: dev --workers 0

## a full disk
start_workers 4; configure health.disk_free_bytes=1000TB; remuda run --wait-clean -- true 2> /dev/null
remuda run --wait 1s -- echo ran 2> /dev/null
#> [exit 125]
