# Tests that retained output is deleted when disk space is low, except for the unread output of a detached job.
#: requires has_fresh_roots
#: use roots
#: timeout 240
#: unshare

## a job fills the disk, and then another program does
dev_on_small_disk; remuda run -d --job night -- echo unread > /dev/null
remuda run --wait-clean --job full -- sh -c 'echo first; cat /dev/zero > /etc/fill; echo last; exit 3' > /dev/null 2>&1
remuda logs -f full 2> /dev/null | grep -v cat:
#> first
#> last
remuda jobs full | head -n 1
#> full failed with status 3 after {}
remuda run --wait-clean --job loud -- head -c 40000000 /dev/zero > /dev/null; remuda logs loud | wc -c
#> 40000000

fallocate -l $(($(df -B 1 --output=avail ~/disk | tail -n 1) - 4000000)) ~/disk/other
remuda run --wait-clean -- echo short
#> short
job 'head -c 20000000 /dev/zero > /etc/fill'
#> [exit 0]
remuda logs loud 2>&1 | head -n 1
#> error: {}
remuda logs night
#> unread
