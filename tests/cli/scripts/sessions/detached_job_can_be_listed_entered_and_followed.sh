# Tests what a user sees of a detached job, and of another job that waits for its worker.
#: dev --workers 1
echo 'echo begun; until [ -e go ]; do sleep 0.05; done; echo done; exit 3' > soak.sh
first_columns() { awk 'NR <= 3 { print $1, $2, $3 }'; }
queue_job() {
  when 'remuda logs soak | grep begun'
  remuda run --job pytest --wait 1m -- true 2> /dev/null & when 'remuda jobs | grep pytest.*waiting'
}

## at a terminal
typed 'remuda run . --detach --job soak -- sh soak.sh'
#> default/w-1: soak, 2 files sent ({}), without .git (see --git)
#> default/w-1: follow it with `remuda logs -f soak`{}
#> soak
queue_job; typed 'remuda jobs' | first_columns
#> JOB STATE WORKER
#> pytest waiting default
#> soak running default/w-1
typed 'remuda stop pytest'; wait
#> pytest is no longer waiting.
typed 'remuda shell soak -- touch go' &> /dev/null; set -o pipefail; typed 'remuda logs -f soak'
#> $ sh soak.sh
#> begun
#> done
#> $ touch go
#> remuda: this command's output was not kept; it went only to its caller
#> remuda: soak failed with status 3 after {}
#> [exit 3]

## in a pipe
remuda run --wait-clean -- true; remuda run . --detach --job soak -- sh soak.sh
#> soak
queue_job; remuda jobs | first_columns
#> JOB STATE WORKER
#> pytest waiting default
#> soak running default/w-1
remuda stop pytest; wait
#> pytest is no longer waiting.
remuda exec soak -- touch go &> /dev/null; remuda logs -f soak
#> $ sh soak.sh
#> begun
#> done
#> $ touch go
#> [exit 3]
