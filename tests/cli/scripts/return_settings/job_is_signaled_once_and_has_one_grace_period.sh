# Tests that each way of ending a job sends its processes one signal, and gives them one grace period.
#: use basics
#: dev --workers 1

# start ARGUMENTS: runs a job in the background, with SIGINT enabled, and waits until it has printed `up`. The process ID
# of `remuda run` is $CLIENT, and the job is $JOB.
start() {
  JOB=job-$((++JOBS))-$$; rm -f ~/out
  env --default-signal=INT remuda run --wait 30s --job $JOB "$@" > ~/out 2> ~/errors &
  CLIENT=$!; when 'grep up ~/out'
}

# Waits until the client has exited and the job has been cleaned, and prints the job's whole output.
finish() { wait $CLIENT; when_workers available 1; remuda logs $JOB 2> /dev/null | xargs; }

# This job counts its signals, and never exits.
stubborn='$| = 1; $SIG{INT} = $SIG{TERM} = sub { print "$_[0]\n" }; print "up\n"; sleep 1 while 1'

## a wrapper that dies first does not cut the teardown short
configure lease.stop_grace=30s
script='trap "sleep 3 && echo torn down" EXIT; sh -c "echo up; exec sleep 99"; :'
for signal in TERM HUP; do
  start -- sh -c 'bash -c "$0"; :' "$script"; kill -$signal $CLIENT; finish; xargs < ~/out
done
#> up torn down
#> up torn down
#> up torn down
#> up torn down

## a job that outlasts its grace period is killed without another signal
configure lease.stop_grace=1s
for signal in INT TERM; do start -- perl -e "$stubborn"; kill -$signal $CLIENT; finish; done
#> up INT
#> up TERM

## a stop does not repeat the signal of a client or of a timeout
configure lease.stop_grace=3s
start -- perl -e "$stubborn"; kill -INT $CLIENT; when 'grep INT ~/out'; quiet remuda stop job-$JOBS-$$; finish
#> up INT
start --timeout 1s -- perl -e "$stubborn"; when 'grep TERM ~/out'; quiet remuda stop job-$JOBS-$$; finish
#> up TERM

## a timeout does not repeat the signal of a stop
configure lease.stop_grace=5s
start --timeout 3s -- perl -e "$stubborn"; quiet remuda stop job-$JOBS-$$; finish
#> up TERM

## the grace period is not granted twice
configure lease.stop_grace=6s
start -- sh -c 'trap "sleep 10; echo too late" TERM; echo up; sleep 99 & wait'; kill -TERM $CLIENT; finish
#> up

## processes that the client's signal does not reach get SIGTERM afterwards
configure lease.stop_grace=30s
background='$| = 1; $SIG{TERM} = sub { print "TERM\n"; exit }; print "up\n"; sleep 99'
for launcher in env setsid; do
  start -- sh -c "$launcher"' perl -e "$0" & wait' "$background"; kill -INT $CLIENT; finish
done
#> up TERM
#> up TERM

## they get it even if the job has used up its grace period, or is still tearing down
configure lease.stop_grace=5s
background='$| = 1; $SIG{TERM} = sub { sleep 1; print "TERM\n"; exit }; print "up\n"; sleep 99'
start -- bash -c 'timeout 90 perl -e "$0"; :' "$background"; kill -INT $CLIENT; finish
#> up TERM
start -- sh -c 'trap "echo INT; sleep 3; exit" INT; perl -e "$0" & wait' "$background"
kill -INT $CLIENT; when 'grep INT ~/out'; quiet remuda stop $JOB; finish
#> up INT TERM
