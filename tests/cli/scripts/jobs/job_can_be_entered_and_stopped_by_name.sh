# Tests inspecting and stopping a job that runs or waits.
#: dev --workers 1

## a job that hangs
remuda run --job hangs -- sh -c 'echo here > core; echo begun; exec sleep 600' &> out & when 'grep begun out'
remuda logs hangs
#> begun
remuda exec hangs -- cat core
#> here
remuda cp hangs:core .; cat core
#> here
remuda stop hangs --reason 'it hangs'; wait $!
#> hangs is stopped; default/w-1 is cleaned and offered again.
#> [exit 125]
grep error out
#> error: hangs was stopped after {}: it hangs
remuda stop hangs
#> hangs was stopped after {}: it hangs.
remuda exec hangs -- true
#> error: hangs was stopped after {}, and its worker is cleaned; use `remuda logs` to see its output
#> [exit 125]

## a follower gets the job's last output (containerd/nerdctl#1207, ExaWorks/psij-python#470)
job=$(remuda run -d -- sh -c 'trap "echo bye; exit 0" TERM; echo up; sleep 600 & wait')
remuda logs -f $job > out & when 'grep up out'; remuda stop $job > /dev/null; wait $!
#> [exit 125]
cat out
#> up
#> bye
remuda jobs $job | head -n 1
#> sh-{} was stopped after {}

## two stops at once, while the job ignores SIGTERM (cBio/cbio-cluster#25)
job=$(remuda run -d -- sh -c 'trap "" TERM; echo up; exec sleep 600'); when "remuda logs $job | grep up"
remuda stop $job > /dev/null &
remuda stop $job > /dev/null && wait $! && remuda run -- echo next
#> next

## a job that waits (cedadev/nlds#158)
remuda run --job queued --selector no=such -- true 2> errors & when 'remuda jobs queued'; remuda logs queued
#> error: queued waits for a worker of default: none has no=such
#> [exit 1]
remuda stop queued; wait $!
#> queued is no longer waiting.
#> [exit 125]
grep '^error\|^hint' errors
#> error: queued was stopped while it waited{}
#> hint: nothing has run; repeat the command to wait again

## two jobs with one name
for _ in 1 2; do remuda run --job twin --selector no=such -- true 2> /dev/null & done
when '[ $(remuda jobs | grep -c twin) = 2 ]'; remuda stop twin 2> errors
#> [exit 2]
remuda stop $(grep -o 'twin@[0-9]*' errors); wait
#> twin is no longer waiting.
#> twin is no longer waiting.

## Ctrl-C stops following the output, and the job keeps running
job=$(remuda run -d -- sleep 600); timeout -s INT 1 remuda logs -f $job; remuda jobs $job | head -n 1
#> sleep-{} has run for {}
remuda stop $job > /dev/null

## a job of another user, in a cluster without accounts
job=$(remuda run -d -- sleep 600); export XDG_STATE_HOME=$PWD/other; remuda logs $job 2>&1 | head -n 1
#> error: without accounts, only the client that started a job can access it{}
remuda exec $job -- true 2>&1 | head -n 1
#> error: without accounts, only the client that started a job can access it{}
remuda stop $job > /dev/null
