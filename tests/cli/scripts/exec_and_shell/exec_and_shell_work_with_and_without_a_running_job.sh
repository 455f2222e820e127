# Tests `remuda exec` and `remuda shell`, both alongside a running job and on a worker that was only acquired.
#: use basics
#: use exec_and_shell
#: dev --workers 1
exec 2>> ~/stderr.log

## exec can inspect a hung job
remuda run --pool default -- sh -c 'echo clue > file; until [ -e go ]; do sleep 0.05; done' &
when '[ "$(remuda exec w-1 -- cat file)" = clue ]'; remuda exec w-1 -- touch go; wait $!
#> [exit 0]
exits 125 'this shell holds no lease of w-1' remuda exec w-1 -- true

## commands run in sequence under one lease
acquire; echo in | remuda exec -- sh -c 'cat > file; exit 3'
#> [exit 3]
remuda exec -n -- cat file
#> in
remuda exec -- nosuch
#> [exit 127]
for _ in 1 2; do remuda exec --id x --env A=b -- sh -c 'echo $A' | cat; done
#> b
#> b
exits 125 'reason: EXECUTION_EXISTS' remuda exec --id x -- true

## a second Ctrl-C ends a command that ignores the first
acquire; set -m
remuda exec -- sh -c 'trap "echo first" INT; (trap "" INT; echo up; exec sleep 98765) & wait; wait' > out &
when 'grep up out'; kill -INT $!; when 'grep first out'; kill -INT $!; set +m; wait $!
#> [exit 130]
when_gone 'sleep.9876[5]'

## a command is stopped when its output cannot be written
acquire; remuda exec -n -- sh -c 'echo up; exec sleep 98764' > /dev/full
#> [exit 125]
when_gone 'sleep.9876[4]'

## a shell gets a terminal, and restores the local one
acquire
{
  type_after '[$#] ' 'stty size; echo re""ady\r'; type_after ready 'sh -c "echo he""re; exec sleep 1000"\r'
  type_after here '\003'; type_after '\^C' 'exit 7\r'; type_after over
} | raw 'stty rows 33 cols 99; stty -g > before; remuda shell; echo status $?; stty -g > after
  TERM=xterm-kitty remuda shell -- sh -c "tput clear; echo is \$TERM"; echo over' > seen
# The worker has no terminfo entry for xterm-kitty.
cmp before after && grep -oE '33 99|status [0-9]+|is xterm[-a-z0-9]*|unknown terminal' seen
#> 33 99
#> status 7
#> is xterm-256color

## keys typed before a shell starts arrive unchanged
acquire
# Once the last key is echoed, all keys are waiting in the terminal's input queue.
{ printf 'a\nb\004\004END'; type_after over; } | raw 'until grep -q END seen; do sleep 0.05; done
  remuda shell -- sh -c "echo got \$(timeout --foreground 10 cat | od -An -tx1)."; echo over' > seen
grep -o 'got.*[.]' seen
#> got 61 0a 62.

## a named shell survives closing its terminal, and replays its output
acquire
{
  type_after '[$#] ' 'word=7; echo re""ady\r'; when 'grep ready seen'; kill -HUP $(cat pid)
  when '[ $(grep -c ready seen) -ge 2 ]'; printf 'exit $word\r'; type_after over
} | raw 'sh -c "echo \$\$ > pid; exec env --default-signal=HUP remuda shell --id s"; echo left $?
  TERM=vt100 remuda shell --id s; echo status $?; echo over' > seen
grep -oE '(left|status) [0-9]+' seen
#> left 129
#> status 7
