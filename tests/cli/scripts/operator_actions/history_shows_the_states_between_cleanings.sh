# Tests that `remuda worker history` shows the states that begin and end between two cleanings.
#: use basics
#: dev --workers 3

# Each state lasts long enough that the search for its start has to skip the events of another worker.
linger() { quiet remuda run --pool default/w-3 --wait 1m -- sleep 0.5; }
act() { quiet remuda worker "$@"; linger; }
states() {
  remuda worker history "$1" -o json \
    | jq -r '[.parts[] | select(.estimated | not) | .state[6:], .jobId // empty] | join(" ")'
}

## maintenance and retirement
act maintenance w-1; act retire w-1; states w-1
#> CLEANING AVAILABLE MAINTENANCE RETIRED

## a cordon before a job, and one before maintenance
act cordon w-2; act uncordon w-2
quiet remuda run --pool default/w-2 --job build --wait 1m --wait-clean -- true
act cordon w-2; act maintenance w-2; states w-2
#> CLEANING AVAILABLE READY CLEANING AVAILABLE BUSY build CLEANING AVAILABLE READY MAINTENANCE
