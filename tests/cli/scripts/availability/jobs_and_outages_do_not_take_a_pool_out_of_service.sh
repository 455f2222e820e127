# Tests that pools stay in service when jobs fail, and never offer a worker that failed its checks.
#: use basics
#: dev --workers 3
events() { remuda events --since 1 2> /dev/null; }

## every job fails
configure faults.worker_jobs=2; for _ in {1..9}; do remuda run -- false; done; when_workers available 3
remuda needs 2> /dev/null | awk '/default/ {print $2, $3}'
#> ALL_JOBS_FAILING 9
remuda needs -o json 2> /dev/null | grep -o '"status": "[A-Z]*"'
#> "status": "SERVING"
remuda run -- true; remuda needs > /dev/null
#> [exit 0]

## a command that never starts is not a failed job
remuda acquire --job typo -- /missing/program 2> /dev/null
#> [exit 127]
remuda jobs | awk '/^typo/ {print $2}'
#> stopped
remuda jobs typo | grep -om 1 'nothing was started'
#> nothing was started

## the service behind a probe is down
when_workers available 3; touch up
configure maintenance.retry_after=200ms maintenance.retries=1 \
  "health.probes=[{name = 'db', failure_threshold = 1, exec = {command = ['test', '-e', '$PWD/up']}}]"
rm up; for _ in 1 2 3; do remuda run -- true; done; when '[ $(events | grep -c WORKER_RETRIED) -ge 9 ]'
remuda run --wait 1s -- true 2> /dev/null
#> [exit 125]
remuda needs 2> /dev/null | awk '/default/ {print $2, $3, $(NF-1), $NF}'
#> POOL_OUTAGE 3 PROBE_FAILED db
touch up; when_workers available 3; events | grep -oE 'POOL_OUTAGE_[A-Z]*|PROBE_SUSPENDED'
#> POOL_OUTAGE_BEGAN
#> POOL_OUTAGE_ENDED
configure 'health.probes=[]'

## declarations are advisory
configure faults.advisory_declarations=true
for outcome in broken do_not_reuse broken broken; do
  remuda run --wait-clean --job-label job-key=k -- sh -c "echo $outcome > \$REMUDA_OUTCOME" || echo failed
done
when_workers available 3; events | grep -c WORKER_DECLARED
#> 4
configure faults.advisory_declarations=false

## one team blocks only its own job key
run_as() { remuda run --job-label job-key=app --job-label "team=$1" -- "${@:2}" 2> /dev/null; }
configure faults.job_key_workers=1; run_as mobile sh -c 'echo broken > $REMUDA_OUTCOME'
#> [exit 0]
when 'remuda pool job-keys default --fenced | grep mobile/app'; run_as mobile true
#> [exit 125]
run_as web true && remuda pool job-keys default -o json | grep -oE '"(key|team)": "[a-z]*"'
#> "key": "app"
#> "team": "mobile"
remuda pool unfence default mobile/app > /dev/null; run_as mobile true
#> [exit 0]
