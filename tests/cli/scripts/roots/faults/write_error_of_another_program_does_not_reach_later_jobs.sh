# Tests a disk that is a sparse file in a file system that is full for a moment, like a thinly provisioned volume.
#: requires has_fresh_roots
#: use roots
#: timeout 240
#: unshare

## roots that are created in advance and on demand
mkdir ~/thin; mount -t tmpfs -o size=200M thin ~/thin; ln -s thin/disk.img ~/disk.img; dev_on_small_disk
for on_demand in false true; do
  set_root root.on_demand=$on_demand; $on_demand || when 'ls $STATE/workers/default.w-1/leases/*/root/made.json'
  fallocate -l 20M ~/disk/other-$on_demand; sync -f ~/disk
  mount -o remount,size=$(df -B 1 --output=used ~/thin | tail -n 1 | tr -d ' ') ~/thin
  dd if=/dev/urandom of=$HOME/disk/other-$on_demand bs=1M count=20 conv=notrunc,fsync 2> /dev/null || echo failed
  mount -o remount,size=200M ~/thin
  job 'for at in /etc /root; do dd if=/etc/passwd of=$at/copy conv=fsync 2> /dev/null && echo synced; done' \
    --job-label job-key=k
done | xargs
#> failed synced synced failed synced synced
