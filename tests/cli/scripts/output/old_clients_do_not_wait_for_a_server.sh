# Tests that the programs of releases 0.4.0 and 0.5.0 both get the end of a command that they expect.
#: dev --workers 1
#: use previous_release
#: use python
#: requires find_release baf826c1 && find_release 95dcbec2 && has_python_tools
#: setup install_python_client

# The server writes for longer than the agent ever waits. Each line tells how long it has run.
export SERVER='for second in $(seq 60); do sleep 1; echo $second; done & echo up'

## the command of 0.4.0 starts a server
old=$(find_release baf826c1)/remuda; $old acquire --wait 20s -- $old exec -- sh -c "$SERVER" | grep -x 'up\|5'
#> up

## the command of 0.4.0 does not wait at all, so the line that follows the main process's exit never arrives
$(find_release baf826c1)/remuda run -- sh -c '(while kill -0 $$; do sleep 0.1; done 2> /dev/null; sleep 1.5; echo late) & echo up' 2> /dev/null
#> up

## the command of 0.5.0 gets the output of a filter
"$(find_release 95dcbec2)/remuda" run -- bash -c 'exec > >(sleep 0.2; cat); echo result'
#> result

## the command of 0.5.0 waits for as long as a filter writes, also under a lease that it holds
FILTER='exec > >(for line in {1..6}; do sleep 0.5; echo $line; done)'; old=$(find_release 95dcbec2)/remuda
$old run -- bash -c "$FILTER" | xargs; $old acquire --wait 20s -- $old exec -- bash -c "$FILTER" | xargs
#> 1 2 3 4 5 6
#> 1 2 3 4 5 6

## this release waits for as long as a filter writes
remuda run -- bash -c 'exec > >(for line in {1..6}; do sleep 0.5; echo $line; done)' | xargs
#> 1 2 3 4 5 6

## a Python client that names no release starts a server
python - << 'END'
import os, remuda, remuda._rpc
remuda._rpc.RELEASE_HEADER = ("unrelated", "header")
with remuda.connect() as client, client.lease(wait=20) as worker:
    print(worker.run(os.environ["SERVER"], shell=True, capture_output=True, text=True).stdout, end="")
END
#> {...}
#> up
