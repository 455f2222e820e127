# Tests that `remuda dev` starts although the environment would give all of its processes the same settings.

## two agents
export REMUDA_AGENT__UIDS_FROM=2090000000 REMUDA_AGENT__LISTEN=127.0.0.1:$FIRST_PORT REMUDA_SERVER__REPLICA_ID=7
WORKERS=2 dev --no-restart; grep -x ready ~/ready
#> ready
kill -INT $DEV; wait $DEV
#> [exit 0]
