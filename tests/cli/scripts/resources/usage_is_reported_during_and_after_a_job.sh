# Tests the CPU time and memory that `remuda jobs` shows.
#: requires has_fresh_roots
#: use roots
#: timeout 240
#: use resources

## with limits
two_workers $'job_cpus = 1\njob_memory_bytes = 200000000' '' ''; remuda worker cordon w-2 > /dev/null; in_both measure
#> used CPU {}s ({} of 1 CPUs on average), peak memory {} MB of 200.0 MB
#> used CPU {}s ({} of 1 CPUs on average), peak memory {} MB of 200.0 MB
