# Tests an agent with the limits of a systemd service, whose jobs must get as far as the host's root user would.
#: requires has_fresh_roots
#: use roots
#: timeout 240

## in the job and in the start command
ulimit -u 20000 -l 4096 -n 8192; REMUDA_AGENT__JOB_PROCESSES=64 dev --root ~/system
raise='for limit in "u unlimited" "l unlimited" "n 1048576"; do
  ulimit -$limit 2> /dev/null; ulimit -H -${limit% *}; done'
bash -c "$raise" > on-host; job "$raise" | diff on-host -
echo "$raise" > ~/system/raise; set_root 'root.start=["sh", "-c", "sh /raise > /raised"]'
job 'cat /raised' | diff on-host -
#> [exit 0]
job 'ulimit -u $(ulimit -H -u); many="for n in $(seq -s " " 40); do sleep 999 > /dev/null 2>&1 & done"
  sh -c "$many" && echo 40 fit; su joe -c "$many" 2> /dev/null || echo 80 do not'
#> 40 fit
#> 80 do not
