# Tests holding a worker with `remuda acquire`, at a terminal and in scripts.
#: requires type jq
#: timeout 180
#: use basics
#: dev
exec 2>> ~/stderr.log; acquire='remuda acquire --pool default'

## a local command holds a worker while it runs
$acquire --ttl 5s -- sh -c 'remuda exec -- sh -c "echo x > f"; sleep 7; remuda exec -- cat f; exit 7'
#> x
#> [exit 7]
$acquire -- sh -c 'kill -TERM $$'
#> [exit 143]
$acquire -- nosuch
#> [exit 127]

## the command may return the worker itself
$acquire --ttl 5s -- sh -c 'remuda return --no-wait > /dev/null; sleep 3; echo continues'
#> continues

## an existing lease file is not overwritten
echo mine > lease; REMUDA_LEASE=lease $acquire -- sh -c 'test -s "$REMUDA_LEASE"' && cat lease
#> mine

## signals are forwarded to the command
$acquire -- sh -c 'trap "echo end; exit 3" TERM; touch up; while :; do sleep 0.05; done' &
when '[ -e up ]'; kill $!; wait $!
#> end
#> [exit 3]

## losing the lease stops the command and its child processes
exits 125 'no longer holds' remuda acquire --pool default/w-1 --ttl 5s --wait 30s -- \
  sh -c 'remuda worker drain w-1 --now > /dev/null; sleep 98760; true'
grep -c 'no longer holds' ~/errors; ! grep -las '^sleep.98760' /proc/[0-9]*/cmdline
#> 1
remuda worker uncordon w-1 &> /dev/null; when_workers available 2

## commands default to the only lease
quiet $acquire --wait 30s --ttl 5m; remuda exec -- echo one; quiet remuda renew
#> one
quiet $acquire --wait 30s --ttl 5m; exits 125 'holds several workers, so name one: default/w-1 (job ' remuda exec -- true
quiet remuda return w-2; quiet remuda return; exits 3 'remuda acquire' remuda return

## a plain `remuda return` leaves the worker of a `remuda run` alone
remuda run --pool default -- sh -c 'until [ -e go ]; do sleep 0.05; done; echo done' &
when 'remuda exec -- true'; remuda return
#> [exit 3]
remuda exec -- touch go; wait $! && when_workers available 2
#> done

## a lease that is acquired at a terminal says how long it lasts
raw "$acquire && remuda return" | grep -o 'is yours for 15.* after each command'
#> is yours for 15m after each command

## `shell --pool` acquires its own worker
{ when "grep '[\$#] ' seen"; printf 'exit 7\r'; when 'grep status seen'; } |
  raw 'remuda shell --pool default; echo status $?' > seen
when_workers available 2; grep -o 'status [0-9]*' seen
#> status 7

## syntax from other tools works, or gets a hint
quiet remuda acquire --pool default/w-1 --wait 30s --ttl 5m
# `rsync -e 'remuda exec'` passes the command without `--`.
remuda exec w-1 sh -c 'exit 5'
#> [exit 5]
remuda exec -e A='b c' w-1 -- printenv A
#> b c
remuda exec w-1 --help | grep -q Usage && remuda exec -i w-1 -- true && quiet remuda exec -it w-1 -- test -t 0
#> [exit 0]
exits 125 --nosuch remuda exec w-1 --nosuch
exits 127 'sh -c' remuda exec w-1 -- cd build
exits 127 --env remuda exec w-1 -- CC=gcc make
# A worker that is requested by name may be leased to someone else, or may not exist.
exits 125 'has it' remuda run --pool default/w-1 --wait 100ms -- true
exits 5 'there is no worker of that name' remuda acquire --pool default/w-7 --wait 100ms
quiet remuda return w-1

## the error names a read-only state directory
XDG_STATE_HOME=/proc exits 125 /proc/remuda remuda exec w-1 -- true
#> [exit 0]

## one Ctrl-C ends a shell loop
export REMUDA_LEASE=$PWD/lease.json; job="sh -c 'echo begun; exec sleep 60'"
# Here Remuda itself fails after the Ctrl-C, because it cannot write the command's last output.
full_disk="remuda exec -- sh -c 'trap \"echo bye\" INT; (echo begun >&2; exec sleep 60)' > /dev/full"
for command in {"$RUN","$acquire --wait 30s --",'remuda exec --','remuda shell --'}" $job" "$full_disk"; do
  rm -f seen over; quiet $acquire --ttl 5m --wait 30s
  { when 'grep begun seen'; printf '\3'; when '[ -e over ]'; } |
    { raw "for n in 1 2; do $command; echo not reached; exit; done" > seen; touch over; }
  quiet remuda return; grep -qF ^C seen && ! grep 'not reached' seen || echo "$command: $(< seen)"
done
when_workers available 2
#> [exit 0]

## a job gets its full grace period, although `timeout` sends its signal twice
configure lease.stop_grace=20s
timeout 1h $RUN bash -c 'trap "echo saving; sleep 6; echo saved; exit" TERM INT
  echo up; while :; do sleep 0.05; done' > out 2> errors &
# SIGALRM makes `timeout` expire immediately.
when 'grep up out'; kill -ALRM $!; wait $!; grep -qF lease.stop_grace errors && xargs < out
#> up saving saved

## the error names the limit that ended a job
configure lease.stop_grace=5s lease.ttl=10s lease.max=20s
exits 125 lease.max $RUN sleep 60; grep -oF lease.max ~/errors | wc -l
#> 2
remuda explain LEASE_EXPIRED | grep -qF lease.max

## a shell's lease does not stand in for one that it has acquired in a subshell
quiet $acquire --wait 30s --job older; worker=$($acquire --wait 30s --job newer -o json 2> /dev/null | jq -r .lease.worker)
exits 2 'ran in another process' remuda return; quiet remuda return $worker --job newer; quiet remuda stop older
#> [exit 0]
