# Tests how a pool's limits are explained to the jobs that they hold back.
#: requires type jq
#: use sharing
#: dev --workers 3

## invalid settings
remuda pool update default --set share_by=team=web --set 'make_way=a in b' --set 'limits=[{each="repo"}]' 2>&1 |
  grep -o 'spec[.]\S*:' | xargs
#> spec.make_way: spec.share_by: spec.limits[0].workers:

## one deployment for each environment (buildkite/docs#2503, timgit/pg-boss#756)
printf '[[pool]]\nname = "default"\n[[pool.limits]]\njobs = "env"\neach = "env"\nworkers = 1\n' > pools.toml
remuda pool apply -f pools.toml > /dev/null; remuda pool get default --toml | remuda pool apply -f -
#> pools/default unchanged
hold deploy-1 env=prod; queue deploy-2 env=prod; why deploy-2
#> deploy-2 has waited: held back by a limit: at most 1 worker for env=prod.
field deploy-2 behind
#> deploy-1
remuda pool waiting -o json | jq -c '.. | .heldBackBy? // empty'
#> {"each":"env","jobs":"env=prod","workers":1}
remuda run --wait 30s --job-label env=test -- echo other
#> other
remuda run --wait 0s --job-label env=prod -- echo ran 2>&1 | head -n 1
#> error: a limit of pool default holds the job back: at most 1 worker for env=prod
remuda run --wait 1s --job-label env=prod -- echo ran 2>&1 | head -n 1
#> error: no worker of pools/default became free within 1s: held back by a limit: at most 1 worker for env=prod
remuda acquire --count 2 --job-label env=test 2>&1 | grep -m 1 -o 'must not.*'
#> must not exceed the pool's limit: at most 1 worker for env=test
remuda pool update default --set hosts.max_wait=0s > /dev/null; remuda needs | grep POOL_TOO_SMALL
#> [exit 1]
remuda stop deploy-1 > /dev/null; when_running deploy-2; field deploy-2 waited
#> {}s: it was first in line; it took the last room in a limit: at most 1 worker for env=prod
touch deploy-2.done; wait
