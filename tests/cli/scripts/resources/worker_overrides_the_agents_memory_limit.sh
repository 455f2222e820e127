# Tests `job_memory_bytes` in the settings of one worker.
#: requires has_fresh_roots
#: use roots
#: timeout 240
#: use resources

## 100 MB on each worker
allocate() { for n in 1 2; do on $n 'exec dd if=/dev/zero of=/dev/null bs=100M count=1 2> /dev/null'; echo $?; done; }
two_workers 'job_memory_bytes = 50000000' '' 'job_memory_bytes = 400000000'; in_both allocate
#> remuda: out of memory: {} The job's limit is 50.0 MB{}
#> 137
#> 0
#> remuda: out of memory: {} The job's limit is 50.0 MB{}
#> 137
#> 0
for n in 1 2; do remuda worker get w-$n | grep '^share\|^annotations' | tr -s ' '; done
#> share memory 50.0 MB
#> share memory 400.0 MB
