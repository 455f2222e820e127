# Tests that a job's output ends when its pipes close, and that a daemon cannot hold a job.
#: dev --workers 1
#: use python
#: requires has_python_tools
#: setup install_python_client
export FILTERED='exec > >(sleep 0.2; cat); echo result'

## a slow filter, in each way to run a command
remuda run -- bash -c "$FILTERED"
remuda logs -f "$(remuda run -d -- bash -c "$FILTERED")"
remuda acquire --wait 20s -- remuda exec -- bash -c "$FILTERED"
#> result
#> result
#> result

## a silent daemon
remuda run --status-file status.json -- sh -c 'sleep 600 & exit 3'
#> remuda: a background process kept the command's output open, and its later output was not collected
#> [exit 3]
jq .outputLeftOpen status.json; remuda logs
#> true
#> remuda: a background process kept {}

## a daemon that never stops writing
remuda run -- sh -c 'while echo tick; do sleep 0.1; done &' | uniq > ticks; cat ticks
#> remuda: a background process kept {}
#> tick

## a daemon with its own log
remuda run -- sh -c 'sleep 600 > log 2>&1 & echo started'
#> started

## Python reports a daemon instead of a timeout, and the cause of a command that cannot start
python - << 'END'
import logging, remuda
logging.basicConfig(format="%(message)s")
with remuda.connect() as client, client.lease(wait=20) as worker:
    worker.run("while echo; do sleep 0.2; done &", shell=True, capture_output=True, timeout=4, check=True)
    try:
        worker.run(["true", "x" * 135_000])
    except OSError as error:
        print(error)
END
#> a background process on {} kept the command's output open, and its later output was not collected
#> [Errno 7] Argument list too long: 'true'
