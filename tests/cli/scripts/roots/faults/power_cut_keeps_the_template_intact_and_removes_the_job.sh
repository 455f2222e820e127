# Simulates a power cut, in which the file system loses unsynced data and all of the host's processes are killed.
#: requires has_fresh_roots
#: use roots
#: timeout 240
#: unshare

## during a job
dev_on_small_disk; set_root 'root.prepare=["sh", "-c", "seq 100000 > /library"]' root.on_demand=true
remuda acquire > /dev/null 2>&1; remuda exec -- sh -c 'touch /leftover; httpd'
cgroup=$(groups_of $STATE); root=$(fact root)

xfs_io -x -c shutdown ~/disk; kill_agent; echo 1 > ${cgroup:?}/cgroup.kill; when "find $cgroup -depth -type d -delete"
when 'umount ~/disk'; when '! losetup -j ~/disk.img | grep .'; mount -o loop ~/disk.img ~/disk

agent; remuda return > /dev/null; job 'wc -l < /library; ! ls /leftover 2> /dev/null'
#> 100000
[ "$(fact root)" = "$root" ] && echo the same template
#> the same template
find $cgroup $STATE/workers/*/leases -mindepth 1 -type d
