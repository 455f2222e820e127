# Tests `root.size_bytes` and `job_memory_bytes`.
#: requires has_fresh_roots
#: use roots
#: timeout 240

## the disk, wherever it writes, and all of it again for the next job
dev --root ~/system
remuda pool update default --set root.size_bytes=32MiB 2>&1 | grep -o 'cannot be combined with .cache_bytes'
#> cannot be combined with `cache_bytes
set_root cache_bytes=0 root.size_bytes=32MiB
for at in /etc /work /tmp /root; do
  job "head -c 20000000 /dev/zero > $at/a && echo fits; head -c 20000000 /dev/zero > $at/b || echo full" 2> /dev/null
done | xargs
#> fits full fits full fits full fits full
job 'cat /dev/zero > fill; echo broken > $REMUDA_OUTCOME' 2> /dev/null; fact state
#> Maintenance
kill $DEV; wait; when '! losetup -a | grep $HOME/'

## memory, without and with a root
REMUDA_AGENT__JOB_MEMORY_BYTES=100000000 dev
for from in '' ~/system; do
  set_root root.from=$from
  for size in 30M 200M 30M; do job "dd if=/dev/zero of=/dev/null bs=$size count=1" 2> /dev/null; echo $?; done
done | xargs
#> 0 137 0 0 137 0
