# Tests that `remuda run --wait-clean` also waits for the cleaning if someone else has ended its lease.
#: use basics
#: dev --workers 1

## the job's leftover delays the cleaning by the grace period
configure lease.stop_grace=4s
remuda run --job slow --wait-clean -- sh -c '(trap "" TERM; exec > /dev/null 2>&1; sleep 99 & touch ready; wait) &
  until [ -e ready ]; do sleep 0.1; done; echo up; exec sleep 99' > out 2> err &
run=$!
when 'grep up out'; quiet remuda stop slow
wait $run; echo "status $?"; grep -c stopped err
remuda worker list | grep -ci available
#> status 125
#> 1
#> 1
