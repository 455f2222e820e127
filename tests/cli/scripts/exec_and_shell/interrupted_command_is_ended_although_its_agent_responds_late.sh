# Tests that an interrupted command ends although its agent is paused and its lease continues.
#: requires type jq
#: use basics
#: use exec_and_shell
#: dev --workers 1

# interrupt COMMAND SIGNAL...
interrupt() {
  local job='trap "" INT TERM; echo up; exec sleep 98763' agent
  agent=$(dev_pid agent 1); acquire
  raw "echo \$\$ > pid; exec remuda $1 -- sh -c '$job'" > out & when 'grep up out'

  kill -STOP $agent; for signal in "${@:2}"; do kill -$signal $(cat pid); done
  sleep 1; kill -CONT $agent; wait $!
}

## exec
interrupt 'exec -n' INT TERM
#> [exit 130]
when_gone 'sleep.9876[3]'

## shell
interrupt shell TERM
#> [exit 143]
when_gone 'sleep.9876[3]'
