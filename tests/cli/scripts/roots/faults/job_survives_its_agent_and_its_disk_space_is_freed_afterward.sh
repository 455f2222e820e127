# Tests that a root outlives its agent, but not its lease.
#: requires has_fresh_roots
#: use roots
#: timeout 240
#: unshare

## a killed agent, and then a full disk
dev_on_small_disk; remuda acquire > /dev/null 2>&1; remuda exec -- sh -c 'echo kept > /etc/mine; httpd -h /etc'
kill_agent; agent; when 'remuda exec -- true'; remuda exec -- wget -qO- localhost/mine
#> kept
remuda return > /dev/null; job 'cat /dev/zero > /etc/fill' 2>&1 | grep -o 'No space left'
#> No space left
job 'head -c 50000000 /dev/zero > /etc/fill'
#> [exit 0]
