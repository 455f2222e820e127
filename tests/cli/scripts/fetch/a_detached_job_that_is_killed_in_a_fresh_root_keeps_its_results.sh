# Tests that results are saved before their root is removed.
#: requires has_fresh_roots
#: use roots
#: timeout 240
#: dev --workers 1 --root ~/system

## it ignores SIGTERM, and its results are on a disk that goes with the root
set_root lease.stop_grace=100ms cache_bytes=0 root.size_bytes=64MiB
remuda run -d --wait 20s --job deaf --fetch state -- sh -c 'trap "" TERM; echo saved > state; echo up; sleep 600'
#> deaf
when 'remuda logs deaf | grep up'; remuda stop deaf > /dev/null; remuda fetch deaf
#> state
cat state
#> saved
job 'echo next'
#> next
