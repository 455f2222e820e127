# Tests that a stopped job can start new processes during its grace period.
#: use basics
#: dev --workers 1

## without and with results to fetch
configure lease.stop_grace=30s
for fetch in '' --fetch=result; do
  job=$(remuda run -d $fetch -- bash -c 'trap "sleep 0.5 && echo torn down; exit" TERM
    sh -c "echo up; exec sleep 99" & wait')
  when "remuda logs $job | grep up"; remuda stop $job > /dev/null; when_workers available 1
  remuda logs $job 2> /dev/null | xargs
done
#> up torn down
#> up torn down
