# Tests crashes in a pool that creates roots in advance, so that the next root's cgroup and directory may remain.
#: requires has_fresh_roots
#: use roots
#: timeout 240
#: use root_crashes

## while the root is created
crash_in_phase creation false 2
#> 0 mounts

## while the job starts
crash_in_phase start false 2
#> 0 mounts

## while the root is removed
crash_in_phase removal false 2
#> 0 mounts
