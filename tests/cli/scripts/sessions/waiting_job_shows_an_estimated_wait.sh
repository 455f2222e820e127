# Tests that the duration of earlier jobs gives a waiting job an estimate.
#: slow the earlier jobs take a minute
#: use status_line
#: dev --workers 1
#: setup remuda run -- sleep 20
#: setup remuda run -- sleep 20
#: setup remuda run -- sleep 20

## after three jobs
remuda acquire --wait 1m &> /dev/null; status_line | tail -n 1
#> waiting for a worker of default: place 1, about {}0 s. 1 in use
