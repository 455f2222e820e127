# Tests `remuda run --timeout`.
#: dev --workers 1
#: use basics

## a job that ends in time
remuda run --timeout 1h -- sh -c 'exit 3'
#> [exit 3]

## a job that exits with 0 at SIGTERM has still failed, and its results are fetched
remuda run --timeout 2s --job slow --status-file status.json --fetch state -- \
  sh -c 'trap "echo saved > state; exit 0" TERM; sleep 600 & wait'
#> remuda: the job was stopped because it exceeded its timeout of 2s
#> [exit 124]
cat state; jq -c '[.failure.reason, .jobStatus]' status.json; remuda jobs slow | grep -e '^slow' -e problem
#> saved
#> ["JOB_TIMED_OUT",null]
#> slow failed with status 124 {}
#>   problem  the job was stopped because it exceeded its timeout of 2s

## a child in its own session gets the grace period, although its shell dies at once
echo 'trap "sleep 2.5; echo saved > state; exit" TERM; echo partial > state; sleep 600 & wait' > child.sh
configure lease.stop_grace=30s; exits 124 timeout remuda run . --timeout 2s --fetch state -- sh -c 'setsid sh child.sh; :'
configure lease.stop_grace=1s; cat state
#> saved

## a suspended child is resumed, so that it can handle SIGTERM
echo 'trap "echo resumed > state; exit" TERM; kill -STOP $$; sleep 600' > suspended.sh
configure lease.stop_grace=30s
exits 124 timeout remuda run . --timeout 2s --fetch state -- sh -c 'setsid sh suspended.sh; :'
configure lease.stop_grace=1s; cat state
#> resumed

## a child that ignores SIGTERM is killed
remuda run --timeout 2s -- sh -c '(trap "" TERM; sleep 600); :'
#> remuda: the job was stopped because it exceeded its timeout of 2s
#> [exit 124]

## a detached job that ignores SIGTERM, while its agent restarts
quiet remuda run -d --timeout 2s -- sh -c 'trap "" TERM; sleep 600'; kill -9 "$(dev_pid agent 1)"; remuda logs -f
#> remuda: the job was stopped because it exceeded its timeout of 2s
#> [exit 124]

## a timeout of zero
exits 125 'must be from 1ms' remuda run --timeout 0s -- echo ran
#> [exit 0]
