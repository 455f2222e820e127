# Tests variables that are set but empty, as CI systems leave them.
#: use basics

## the variables of clients
export REMUDA_{ENDPOINTS,CACERT,OUTPUT,LEASE,LOG,LOG_FORMAT}=
remuda explain STALE_LEASE
#> {}STALE_LEASE{}
#> {...}
exits 3 'this shell holds no lease of w-1' remuda renew w-1

## a setting of the agent
REMUDA_AGENT__LISTEN='' REMUDA_AGENT__ENDPOINTS=127.0.0.1:$FIRST_PORT exits 2 'state_dir: must be set' remuda agent
grep listen ~/errors
#> [exit 1]
