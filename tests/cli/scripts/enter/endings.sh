# Tests the ways in which an entered job can end, on an agent with `commands = false`.
#: use basics
#: use enter
#: dev --workers 0

agent_settings agent 'commands = false' "$(worker default w-1)"; start_agent agent; when_workers available 1; use_directory

# start_job JOB: enters a job that runs until the file `go` exists, and exits with 0 on SIGTERM. Its client is $JOB.
start_job() {
  lease "$1"
  remuda enter w-1 --job "$1" -- sh -c 'trap "echo teardown; exit 0" TERM; touch started; until [ -e go ]; do sleep 0.05; done 2>/dev/null; echo finished' &> output &
  JOB=$!; when 'test -e work/w-1/started'
}

## the lease outlasts its time to live, and the job survives a crash of the agent
TTL=3s start_job long; kill -KILL "${AGENTS[agent]}"; wait "${AGENTS[agent]}" 2> /dev/null; sleep 4
touch work/w-1/go; wait $JOB; cat output; start_agent agent; result long
#> finished
#> STATE_SUCCEEDED 0

## a stopped job is not a success, and its worker needs no handover
start_job stopped; quiet remuda stop stopped; wait $JOB; echo $?; cat output; when_workers available 1
#> 125
#> teardown
#> error: the command was stopped, because its lease has ended

## a drain ends it too
start_job drained; quiet remuda worker drain w-1 --now --reason test; wait $JOB; echo $?; quiet remuda worker uncordon w-1
#> 125

## signals reach the command, and killing the client kills it
start_job signaled; kill -TERM $JOB; wait $JOB; cat output; result signaled
#> teardown
#> STATE_SUCCEEDED 0
when_workers available 1; start_job killed; kill -KILL $JOB; wait $JOB 2> /dev/null; result killed
#> STATE_FAILED 137

## after a reboot, the job is lost, also between two steps
lease between; remuda enter w-1 --job between --keep -- true
stop_agents agent; REMUDA_BOOT_ID=another start_agent agent; result between
#> STATE_LOST -
when_workers available 1
