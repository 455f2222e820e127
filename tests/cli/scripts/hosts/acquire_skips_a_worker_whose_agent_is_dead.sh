# Tests that `remuda acquire` skips a worker with a dead agent, so that later commands work on the leased worker.
#: requires type jq
#: use basics
#: use dead_agent
#: dev --no-restart

## a host that dies
skips_dead_worker sh -ec 'export REMUDA_LEASE=$PWD/lease.json
  remuda acquire --pool default --job build --wait 30s > /dev/null
  remuda exec -- printenv REMUDA_WORKER; remuda return > /dev/null'
#> [exit 0]
