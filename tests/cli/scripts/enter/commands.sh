# Tests that `remuda enter` works as a prefix, and that a job's processes and files end with its lease.
#: use basics
#: use enter
#: requires has_namespaces
#: dev --workers 1

use_directory

## the command gets its caller's environment, streams and limits, and its status ends the lease
lease build; umask 027; ulimit -n 500
echo input | WORD=$'50%\xff' remuda enter w-1 --job build -- \
  sh -c 'cat; printf "%s|%s\n" "$WORD" "$1" | cat -v; umask; ulimit -n; echo "${PWD##*/} $REMUDA_JOB"; echo oops >&2; exit 3' - $'%41\xfe'
#> input
#> 50%M-^?|%41M-~
#> 0027
#> 500
#> w-1 build
#> oops
#> [exit 3]
result build; remuda returns get w-1 --wait 30s -o json | jq -r '.ret | .outcome, .result'
#> STATE_FAILED 3
#> JOB_OUTCOME_FAILURE
#> RESULT_ACCEPTED

## nothing of a job reaches the next one, or stays on the host
mark=remuda-enter-$$; lease first
remuda enter w-1 --job first -- sh -c 'touch left /tmp/$0 /var/tmp/$0 /dev/shm/$0; cd /; setsid sleep 600.$1 >/dev/null 2>&1 &' $mark $$
lease second; pgrep -f "sleep 600.$$\$"
remuda enter w-1 --job second -- sh -c 'ls -A; find /tmp /var/tmp /dev/shm -maxdepth 1 -name "$0"' $mark
ls /tmp/$mark /var/tmp/$mark /dev/shm/$mark 2> /dev/null; when_workers available 1; ! remuda returns get w-1 | grep 'not covered'
#> [exit 0]

## a script and a socket in /tmp stay usable, but other files there are hidden
shared=$(mktemp -d -p /tmp); trap 'rm -rf $shared{,.hidden}' EXIT; mkdir "$shared/a b"
echo 'echo "script $1"' | tee "$shared/a b/job.sh" > $shared/other.sh; chmod +x "$shared/a b/job.sh"; touch $shared.hidden
ssh-agent -Da $shared/agent > /dev/null & when "test -S $shared/agent"; lease script
remuda enter w-1 --job script --keep -- "$shared/a b/job.sh" one
#> script one
SSH_AUTH_SOCK=$shared/agent remuda enter w-1 --job script -- sh -c "sh $shared/other.sh two; ssh-add -l; ls /tmp | grep -c hidden"
#> script two
#> The agent has no identities.
#> 0
#> [exit 1]
kill $!

## steps share their files and processes, and only one of them can end the job
lease steps
remuda enter --lease-file steps.lease --keep -- sh -c 'echo 1 >a; echo 2 >/tmp/b; echo 3 >/dev/shm/c; sleep 60 >/dev/null 2>&1 & echo $! >pid'
remuda enter w-1 --job steps -- sh -c 'cat a /tmp/b /dev/shm/c; kill $(cat pid) && touch started; until [ -e go ]; do sleep 0.05; done' > output &
when 'test -e work/w-1/started'
exits 125 'already running' remuda enter w-1 --job steps -- true
exits 125 'remuda enter' remuda exec --lease-file steps.lease -- true
touch work/w-1/go; wait $!; cat output; result steps
#> 1
#> 2
#> 3
#> STATE_SUCCEEDED 0

## the output of a filter is not cut off
lease filter; remuda enter w-1 --job filter -- bash -c 'exec > >(sleep 0.5; sort -r); seq 3'
#> 3
#> 2
#> 1

## a job that reports its own completion runs to its end, with or without its lease file
lease own; remuda enter w-1 --job own --keep -- sh -c 'remuda return w-1 --job own >/dev/null; sleep 1; echo alive'; result own
#> remuda: default/w-1 will be returned when this job exits
#> alive
#> STATE_SUCCEEDED -
lease file; export REMUDA_LEASE=$PWD/file.lease
remuda enter -- sh -c 'remuda return --exit-code 4 >/dev/null; sleep 1; echo alive'; unset REMUDA_LEASE; result file
#> remuda: default/w-1 will be returned when this job exits
#> alive
#> STATE_FAILED 4

## a return does not hide the failure of the command that it has waited for
lease trap; remuda enter w-1 --job trap --keep -- sh -c 'remuda return w-1 --job trap --exit-code 0 >/dev/null 2>&1; exit 9'
#> [exit 9]
result trap
#> STATE_FAILED 9

## the end of an entered job is no lost lease for an enclosing `remuda acquire`
remuda acquire --wait 30s --ttl 3s -- sh -c 'remuda enter -- true; sleep 3; echo after' 2>&1 | grep -E 'after|lost'
#> after

## a return from outside waits for the command, and says how to end it
lease outside; remuda enter w-1 --job outside -- sh -c 'touch started; until [ -e go ]; do sleep 0.05; done' &
when 'test -e work/w-1/started'; remuda return w-1 --job outside > output 2> notes &
when 'grep "remuda stop outside" notes'; touch work/w-1/go; wait; grep ^result output
#> result    Accepted

## a command that cannot start, or a job that does not hold the worker
lease missing; exits 125 'does not have job other' remuda enter w-1 --job other -- true
exits 127 'no-such-program' remuda enter w-1 --job missing -- no-such-program
result missing
#> STATE_FAILED 127
exits 125 'does not have job missing' remuda enter w-1 --job missing -- true

## a receipt says that nothing ran inside the boundary, and a nonzero exit code is a failure
lease unseen; quiet remuda return --lease-file unseen.lease --exit-code 1
remuda returns get w-1 | grep -E '^(stop|sockets) '; remuda returns get w-1 -o json | jq -r .ret.outcome
#> stop {} partly observed {} not covered: the job, because nothing ran inside the lease's boundary; start it with `remuda enter`
#> sockets {} partly observed {} not covered: what ran outside the lease's boundary
#> JOB_OUTCOME_FAILURE
lease chosen; quiet remuda return w-1 --job chosen --exit-code 1 --outcome success; remuda returns get w-1 -o json | jq -r .ret.outcome
#> JOB_OUTCOME_SUCCESS
