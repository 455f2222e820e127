# Tests the limit on message queues, which the kernel counts like inotify instances and pending signals.
#: requires has_fresh_roots
#: use roots
#: timeout 240

## two workers
# The test can lower this limit for its own processes alone. An empty queue counts as about 82,000 bytes.
ulimit -q 100000; WORKERS=2 dev --root ~/system
export fill='for name in a b; do touch /dev/mqueue/$name 2> /dev/null; done; ls /dev/mqueue'
remuda acquire --wait 20s -- bash -c 'remuda exec -- sh -c "$fill"; remuda run --wait 20s -- sh -c "$fill"'
#> a
#> a
