# Tests that `remuda logs` keeps the order of stdout and stderr, and resets the colors that a job has set.
#: dev --workers 1

## the order while the job runs, in its last lines and from the archive, with the streams kept apart
job=$(remuda run -d -- sh -c 'next() { until [ -e $1 ]; do sleep 0.05; done; }
  echo a; next a; echo B >&2; next B; echo c; next c; echo D >&2; next D; echo e; next e')
logs() { remuda logs $job "$@" 2>&1 | grep -x . | xargs; }
# Each step waits until the previous one's output has reached the agent.
for step in a B c D; do when "logs | grep $step"; remuda exec $job -- touch $step; done; when 'logs | grep e'; logs
#> a B c D e
logs --tail 2
#> B c D e
remuda stop $job > /dev/null; when 'remuda worker list | grep Available'; logs
#> a B c D e
logs -f
#> a B c D e
remuda logs $job 2> /dev/null | xargs
#> a c e

## a detached job keeps its streams apart, although those of its submitter are one
remuda run -d --job apart -- sh -c 'echo out; echo err >&2' &> /dev/null; remuda logs -f apart 2> /dev/null
#> out

## colors are reset before a note and at the end, and only on a terminal
remuda run --job hides -- sh -c 'printf "\033[8m"; exit 1' > /dev/null; raw 'remuda logs hides' | tail -n 2 | cat -v
#> ^[[8m^[[0m^M
#> remuda: hides failed with status 1 after {}
remuda run --job red -- printf '\033[31mred' > /dev/null; raw 'remuda logs red 2> /dev/null' | cat -v
#> ^[[31mred^[[0m [no newline]
remuda logs red | cat -v
#> ^[[31mred [no newline]

## colors are reset after a signal
job=$(remuda run -d -- sh -c 'printf "\033[8mhidden"; exec sleep 600')
raw "echo \$\$ > pid; exec remuda logs -f $job 2> /dev/null" > shown & when 'grep hidden shown'
kill $(cat pid); wait; remuda stop $job > /dev/null; cat -v shown
#> ^[[8mhidden^[[0m [no newline]
