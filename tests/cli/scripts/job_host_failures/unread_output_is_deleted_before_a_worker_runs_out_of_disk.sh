# Tests a pool that requires half of a 20 MiB disk to be free, which leaves room for the output of two jobs.
#: requires has_fresh_roots
#: use roots
#: timeout 240
#: unshare

## three jobs, and then an unrelated file
reserve_user_ids
mkdir ~/disk; mount -t tmpfs -o size=20m,mode=755 disk ~/disk; WORKERS=0 dev; STATE=~/disk/agent add_agent '' ''
for n in 1 2 3; do
  remuda run -d --wait 20s --job unread-$n -- head -c 4000000 /dev/zero > /dev/null
  when "remuda jobs unread-$n | grep -E 'was clean|DISK_LOW' || fact about | grep DISK_LOW"; fact about | grep DISK_LOW
done
remuda logs unread-1 2> /dev/null | wc -c
#> 0

# Deleting the other two outputs would not free enough space to offset this file, so they are kept.
head -c 11000000 /dev/zero > ~/disk/other; remuda run --wait 1s -- true > /dev/null 2>&1
when 'fact about | grep DISK_LOW'; for n in 2 3; do remuda logs unread-$n | wc -c; done
#> 4000000
#> 4000000
