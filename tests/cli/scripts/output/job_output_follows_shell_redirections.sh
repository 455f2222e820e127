# Tests a job's output in pipes and files, such as `> log`, `| head` and `2>&1`.
#: requires type jq
#: timeout 180
#: use basics
#: dev
exec 2>> ~/stderr.log; set -o pipefail

## bytes arrive as they were written
$RUN sh -c 'head -c 3000000 /dev/urandom > f; md5sum < f >&2; cat f' > got 2> sum; md5sum < got | diff sum -
# This burst is larger than the agent's buffer and faster than the reader.
$RUN sh -c 'head -c 100000000 /dev/zero > f; cat f' > got && wc -c < got
#> 100000000
$RUN printf unfinished
#> unfinished [no newline]
$RUN sh -c 'head -c 5000000 /dev/zero | tr "\0" x' | wc -lc | xargs
#> 0 5000000
$RUN sh -c 'for i in 1 2 3; do echo out$i; echo err$i >&2; done' &> both && xargs < both
#> out1 err1 out2 err2 out3 err3

## a pipeline ends when its reader exits
timeout 30 $RUN sh -c 'while :; do echo y; done' | head -n 1
#> y
#> [exit 141]
timeout 30 $RUN sh -c 'while :; do echo y >&2; done' 2>&1 | head -n 1
#> y
#> [exit 141]
# A job that ignores SIGPIPE gets a write error, and a job that writes elsewhere keeps running.
timeout 30 $RUN python3 -c 'while True: print("y")' | head -n 1
#> y
#> [exit 1]
timeout 30 $RUN sh -c 'yes; echo on > on; exit 3' | head -n 1
#> y
#> [exit 3]
when_workers busy 0

## write errors show in the exit status
exits 125 'No space left' eval '$RUN echo out > /dev/full'
exits 125 'No space left' eval '$RUN sh -c "while :; do echo out; sleep 0.1; done" > /dev/full'
# If stderr cannot be written, the error message is lost but the exit status is unchanged.
remuda worker get nosuch 2> /dev/full
#> [exit 3]
$RUN sh -c 'echo err >&2; exit 3' 2> /dev/full
#> [exit 3]

## the status file reports how a run ended
run() { remuda run --status-file status --job it --wait 30s "$@"; }
run --pool default -- sh -c 'exit 3'; jq -c "[$?, .exitStatus, .jobStatus, .job, .failure, .worker]" status
#> [3,3,3,"it",null,"pools/default/workers/{}"]
run --pool default -- nosuch; jq -c "[$?, .exitStatus, .jobStatus, .failure.message]" status
#> [127,127,null,"{}nosuch{}"]
run --pool nowhere -- true; jq -c "[$?, .exitStatus, .worker, .failure.reason, .failure.status]" status
#> [125,125,null,"POOL_NOT_FOUND",3]

## a job ends while its background process still writes
timeout 30 $RUN sh -c 'yes & exit 4' 2>&1 > out | cat
#> remuda: a background process kept the command's output open, and its later output was not collected
#> [exit 4]

## a non-blocking pipe, as Node.js leaves it, receives all output
python3 -c "import os, sys; os.set_blocking(1, False); os.execvp('remuda', sys.argv[1:])" \
  $RUN head -c 10000000 /dev/zero | (sleep 1; wc -c)
#> 10000000

## progress on stderr does not wait for the end of stdout
$RUN sh -c '(sleep 0.3; echo half >&2) & exec cat /dev/zero' 2> errors | cat > /dev/null &
when 'grep half errors'; kill $! && ((SECONDS < 20))
#> [exit 0]
wait
