# Tests the way in which docs/operations/isolation.md inspects a job that had `root.size_bytes`.
#: requires has_fresh_roots
#: use roots
#: timeout 240
#: unshare

## the image is mounted
dev --root ~/system; set_root root.size_bytes=32MiB cache_bytes=0
export REMUDA_LEASE=~/lease.json; remuda acquire --pool default --wait 20s &> /dev/null
remuda exec -- sh -c 'echo clue > core'; remuda return --outcome broken &> /dev/null; when 'fact state | grep Maintenance'
mkdir ~/mnt; cd ~/dev/agent-1; when 'mount -o loop,ro,nosuid,nodev workers/default.w-1/leases/*/root/disk/image ~/mnt'
cat ~/mnt/work/core; umount ~/mnt
#> clue
