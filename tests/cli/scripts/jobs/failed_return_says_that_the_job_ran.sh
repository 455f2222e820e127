# Tests that a command whose cluster fails during its job does not invite the user to run the job again.
#: use basics
#: dev --workers 3
#: timeout 120
#: slow a return is retried for 30 seconds

## the cluster stops responding before the return
mkfifo input; exec 3<> input
job='echo started; read -r line'
remuda run --ttl 5m --status-file status.json -- sh -c "$job" < input &> run.log & run=$!
mkfifo clean_input; exec 5<> clean_input
remuda run --ttl 5m --wait-clean -- sh -c "$job" < clean_input &> waiting.log & waiting=$!
mkfifo local_input; exec 4<> local_input
remuda acquire --ttl 5m --wait 1m -- sh -c "$job; exit 3" < local_input &> acquire.log & acquire=$!
when 'grep started run.log && grep started waiting.log && grep started acquire.log'

replica=$(dev_pid replica 1); trap 'kill -CONT $replica' EXIT; kill -STOP $replica
echo >&3; echo >&4; echo >&5; wait $acquire; wait $waiting; echo $?; wait $run; echo $?; jq .jobStatus status.json
grep -h -e 'job ran' -e 'command had no effect' run.log acquire.log
#> 125
#> 0
#> 0
#> remuda: the job ran and exited with status 0, but the return of {} was not confirmed
#> remuda: the job ran and exited with status 3, but the return of {} was not confirmed
