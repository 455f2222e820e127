# Tests that a command that cannot print its error still exits with the error's status.
#: env REMUDA_ENDPOINTS=127.0.0.1:$FIRST_PORT

## a full disk, and a closed descriptor
statuses() { remuda "$@" 2> /dev/full; echo -n "$? "; remuda "$@" 2>&-; echo $?; }
statuses explain NO_SUCH_REASON
#> 3 3
statuses worker list --endpoints ''
#> 2 2
statuses worker drain
#> 2 2
statuses run --pool
#> 125 125
statuses renew --lease-file nosuch
#> 3 3
statuses server --set replica_id=x
#> 2 2
