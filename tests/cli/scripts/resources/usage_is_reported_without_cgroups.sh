# Tests the CPU time and memory that an agent reports if it has no cgroups.
#: use resources
#: env REMUDA_AGENT__CGROUP=off
#: dev --workers 1 --root off

## by process tree
measure
#> used CPU {}s ({} CPUs on average), peak memory {} MB
