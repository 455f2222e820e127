# Tests that a job that exits with 0 because its host shuts down does not count as successful.
#: use basics
#: dev --workers 0
job='trap "exit 0" TERM; echo up; while :; do sleep 0.1; done'
# A host that shuts down sends SIGTERM to every process.
shut_down() { kill $(grep -ho '"supervisor":{"pid":[0-9]*' ~/agent/workers/*/leases/*/lease.json | tr -dc 0-9); }

## an attached job, and a detached one
start_workers 1; exits 125 'shut down or restarted' remuda run --job attached -- sh -c "$job" > out &
when 'grep up out'; shut_down; wait $!; cat out
#> up
when_workers available 1; remuda run -d --job detached -- sh -c "$job" > /dev/null
when 'remuda logs detached | grep up'; shut_down; when_workers available 1; remuda jobs | grep succeeded
#> [exit 1]
