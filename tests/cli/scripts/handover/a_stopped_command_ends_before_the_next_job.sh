# Tests `remuda acquire -- CMD` on an ordinary worker, whose agent cannot stop the command.
#: use basics
#: dev --workers 2

# start_slow NAME OPTION...: starts a command that keeps writing to `log` for a second after SIGTERM.
start_slow() {
  local script='trap "sleep 1; echo end $REMUDA_JOB >> log; exit" TERM; echo start $REMUDA_JOB >> log; while sleep 0.05; do :; done'
  remuda acquire --job "$1" --ttl 6s --wait 30s "${@:2}" -- sh -c "$script" 2> "$1.log" &
  when "grep 'start $1' log"
}
next() { remuda acquire --wait 30s "$@" -- sh -c 'echo next >> log' 2> /dev/null; wait; xargs < log; }

## the worker waits for a stopped command
start_slow stopped --pool default/w-1; quiet remuda stop stopped; next --pool default/w-1
#> start stopped end stopped next

## a command that a drain ends has time to clean up
start_slow drained --pool default/w-1; quiet remuda worker drain w-1 --deadline 1s
when 'remuda worker get w-1 | grep Ready'; xargs < log; quiet remuda worker uncordon w-1; wait
#> start drained end drained

## a limit counts a stopped job until it has ended
configure 'limits=[{workers=1}]'; start_slow limited; quiet remuda stop limited; next
#> start limited end limited next

## a command that another shell enters does not hand the worker on, but the holder's own does
configure 'limits=[]'; start_slow entered --pool default/w-1; remuda enter w-1 --job entered -- true; next --pool default/w-1
#> start entered end entered next
remuda acquire --pool default/w-1 --ttl 1h --wait 30s -- remuda enter -- true; when_workers available 2
