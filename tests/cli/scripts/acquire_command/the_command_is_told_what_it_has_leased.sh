# Tests what `remuda acquire -- CMD` tells its command, with one worker and with several.
#: use basics
#: dev --workers 0
#: setup remuda pool create db && agent_settings agent "$(cat "$HELPERS/acquire_command/workers.toml")"
#: agent agent.toml
#: setup when_workers available 2

## the command gets the variables that a job gets
show='env | grep -E "^REMUDA_(WORKER|JOB|LABEL_.*|ANNOTATION_.*)=" | sort'
remuda run --pool db/a --job j -- sh -c "$show" > job
remuda acquire --pool db/a --job j -- sh -c "$show" | diff job - && grep -e ENGINE -e NOTE job
#> REMUDA_ANNOTATION_NOTE=two words; $(id)
#> REMUDA_LABEL_ENGINE_VERSION=16
remuda acquire --pool db/a -- sh -c 'grep -q "epoch[^0-9]*$REMUDA_EPOCH" $REMUDA_LEASE &&
  echo $REMUDA_WORKER_COUNT $REMUDA_1_WORKER'
#> 1 pools/db/workers/a

## a lease that had to wait has its variables too
remuda acquire --pool db/b -- sh -c 'touch held; until [ -e go ]; do sleep 0.05; done' &
when '[ -e held ]'; remuda acquire --pool db/b --job second -- printenv REMUDA_ANNOTATION_DB &
when 'remuda pool waiting db | grep second'; touch go; wait
#> t2

## a nested command does not inherit the outer worker's annotations
remuda acquire --pool db/a -- remuda acquire --pool db/b -- \
  sh -c 'echo $REMUDA_ANNOTATION_DB ${REMUDA_ANNOTATION_NOTE-unset} ${REMUDA_1_ANNOTATION_NOTE-unset}'
#> t2 unset unset

## several workers are numbered, usable by name, and all returned with the exit status
remuda acquire --pool db --count 2 --job pair -- sh -c '
  printf "%s\n" $REMUDA_1_ANNOTATION_DB $REMUDA_2_ANNOTATION_DB | sort
  [ $REMUDA_WORKER = $REMUDA_1_WORKER ] && echo $REMUDA_WORKER_COUNT ${REMUDA_LEASE-unset}
  [ "$(remuda exec $REMUDA_2_WORKER -- printenv REMUDA_EPOCH)" = $REMUDA_2_EPOCH ] && exit 3'
#> t1
#> t2
#> 2 unset
#> [exit 3]
remuda returns list --pool db -o jsonl | jq -r 'select(.jobId == "pair") | .outcome'
#> JOB_OUTCOME_FAILURE
#> JOB_OUTCOME_FAILURE

## the command may return one of its workers early
remuda acquire --pool db --count 2 --ttl 3s -- sh -c '
  remuda return --lease-file $REMUDA_2_LEASE > /dev/null; sleep 3; remuda exec $REMUDA_1_WORKER -- echo held'
#> held

## losing one worker ends the command and returns the other
remuda acquire --pool db --count 2 --ttl 3s --job loser -- sh -c 'echo $REMUDA_2_WORKER > second; sleep 50' 2> errors &
when '[ -s second ]'; remuda worker drain $(cat second) --now &> /dev/null; wait $!
#> [exit 125]
grep -c 'no longer holds' errors
#> 1
remuda worker list --pool db -o jsonl | grep STATE_BUSY
#> [exit 1]
