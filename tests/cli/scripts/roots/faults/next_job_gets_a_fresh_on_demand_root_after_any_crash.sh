# Tests crashes in a pool that creates each root when its job arrives.
#: requires has_fresh_roots
#: use roots
#: timeout 240
#: use root_crashes

## while the root is created
crash_in_phase creation true 0
#> 0 mounts

## while the job starts
crash_in_phase start true 0
#> 0 mounts

## while the root is removed
crash_in_phase removal true 0
#> 0 mounts
