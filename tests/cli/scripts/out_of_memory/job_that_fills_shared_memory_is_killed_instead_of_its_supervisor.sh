# Tests memory that belongs to no process, for which the kernel may kill any process in the cgroup, and more than one.
#: requires has_fresh_roots
#: use roots
#: timeout 240

## without and with a root
REMUDA_AGENT__JOB_MEMORY_BYTES=50000000 dev
for from in '' ~/system; do
  set_root root.from=$from; job 'exec dd if=/dev/zero of=/dev/shm/big bs=4k count=75000'; echo $? $(job 'echo next')
done
#> remuda: out of memory: the kernel killed {} of the job. The job's limit is 50.0 MB{}
#> 137 next
#> remuda: out of memory: the kernel killed {} of the job. The job's limit is 50.0 MB{}
#> 137 next
