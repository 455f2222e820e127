# Tests what a preempted job and the job that replaces it are told.
#: slow it waits for a preemption
#: use sharing
#: dev --workers 1
#: setup remuda pool update default --set make_way=nightly --set lease.ttl=6s

## the job gets SIGTERM, however long a lease it has asked for
remuda run --job night-1 --ttl 1h --wait 30s --job-label nightly=yes -- \
  sh -c 'trap "echo saved; exit" TERM; echo began; sleep 300 & wait' &> out & night=$!
when 'grep began out'; queue night-2 nightly=yes; queue build-1; why build-1
#> build-1 has waited: place 1{}. 1 in use; a job that makes way is stopped for it, unless another ends first.
why night-2
#> night-2 has waited: place 2. 1 in use; it makes way, so it gets only a worker that no other job wants.
remuda pool waiting -o json | grep -o '"makesWay.*true\|expectedWait'
#> "makesWay": true
#> expectedWait
remuda pool stats default -o json | grep -o '"workersMakingWay.*1'
#> "workersMakingWay": 1

when_running build-1; wait $night
#> [exit 125]
grep ^error out
#> error: night-1 was stopped after {}s to make way for build-1
remuda jobs night-1 | head -n 1
#> night-1 was stopped after {}s to make way for build-1.
remuda logs night-1 2> /dev/null
#> began
#> saved
remuda pool stats default | grep 'made way' | tr -s ' '
#> made way 1 of 2 leases
touch build-1.done night-2.done; wait
