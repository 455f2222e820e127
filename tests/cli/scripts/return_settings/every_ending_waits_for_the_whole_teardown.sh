# Tests that each way of ending a job waits until the job is empty, and that a job which does not end is left alone.
#: use basics
#: dev --workers 1

# start COMMAND...: runs `remuda` in the background as $CLIENT, with SIGINT enabled, and waits until it has printed `up`.
start() {
  rm -f ~/out
  env --default-signal=INT remuda "$@" > ~/out 2> ~/errors &
  CLIENT=$!; when 'grep up ~/out'
}

# Waits until the client has exited, and prints the output that it has received.
finish() { wait $CLIENT; xargs < ~/out; }

# The teardown of this job is silent for longer than the wait for late output, and outlives the process that starts it.
background='trap "(sleep 3; echo saved) & exit 1" INT TERM HUP; sh -c "echo up; exec sleep 99"'

## a teardown in the background finishes after each signal
configure lease.stop_grace=30s
for signal in INT TERM HUP; do start run --wait 30s -- sh -c "$background"; kill -$signal $CLIENT; finish; done
#> up saved
#> up saved
#> up saved

## it also finishes in a session of its own, next to a server, and in a further command of a lease
start run --wait 30s -- sh -c 'trap "setsid -f sh -c \"sleep 3; echo saved\"; exit 1" INT
  setsid sleep 99 > /dev/null 2>&1 &
  sh -c "echo up; exec sleep 99"'
kill -INT $CLIENT; finish
#> up saved
quiet remuda acquire --wait 30s --job held; start exec held -- sh -c "$background"; kill -INT $CLIENT; finish; quiet remuda stop held
#> up saved

## Ctrl-C at a terminal kills a wrapper, whose program finishes
program='trap "" HUP; trap "sleep 3; echo; echo saved; exit" INT; sh -c "echo up; exec sleep 99"'
rm ~/out; { when 'grep up ~/out'; printf '\003'; } |
  raw "remuda run --wait 30s -t -- perl -e 'fork ? wait : exec @ARGV' sh -c ${program@Q} 2> ~/errors" > ~/out
grep -c saved ~/out
#> 1

## the client of a stopped job gets the whole output, also under a wrapper, and if it notices the stop first
start run --wait 30s --job wrapped -- sh -c 'sh -c "$0"; echo wrapper' 'trap "sleep 3; echo saved; exit" TERM; echo up; sleep 99 & wait'
quiet remuda stop wrapped; finish
#> up saved
start run --wait 30s --job renewed --ttl 6s -- sh -c 'trap "sleep 4; echo saved; exit" TERM; echo up; sleep 99 & wait'
quiet remuda stop renewed; wait $CLIENT; echo $?; xargs < ~/out; grep '^error' ~/errors
#> 125
#> up saved
#> error: renewed was stopped after {}

## a server neither delays an interrupted command nor ends with it
configure lease.stop_grace=5m; quiet remuda acquire --wait 30s --job serving
start exec serving -- sh -c 'sleep 99 > /dev/null 2>&1 & echo $! > server; sleep 1; echo up; wait'; kill -INT $CLIENT; finish
remuda exec serving -- sh -c 'kill "$(cat server)" && echo alive'; quiet remuda stop serving
#> up
#> alive

## a server does not delay a job that ends by itself
remuda run --wait 30s -- sh -c 'sleep 99 > /dev/null 2>&1 & echo finished'
#> finished

## a program that handles Ctrl-C continues
start run --wait 30s -- perl -e '$| = 1; $SIG{INT} = sub { print "handled\n" }; print "up\n"; sleep 99; sleep 6; print "finished\n"'
kill -INT $CLIENT; wait $CLIENT; echo $?; xargs < ~/out
#> 0
#> up handled finished
