# Tests a cluster that runs in a cgroup of the v1 memory controller, which stands for a small host.
#: requires has_fresh_roots
#: use roots
#: timeout 240
#: env CGROUP=/sys/fs/cgroup/memory$(sed -n 's/^[0-9]*:memory://p' /proc/self/cgroup)
#: only-if test -w $CGROUP/cgroup.procs && test -r /dev/kmsg

## a full host
small=$CGROUP/remuda-test-$$; mkdir $small
(
  echo $BASHPID > $small/cgroup.procs; dev
  for file in limit_in_bytes memsw.limit_in_bytes; do echo 500M > $small/memory.$file; done 2> /dev/null
  job 'exec dd if=/dev/zero of=/dev/null bs=1G count=1'; echo $? $(job 'echo next')
)
#> remuda: out of memory: the kernel killed 1 process of the job. The worker's host, or a container on it, had no memory left
#> 137 next
when "rmdir $small"
