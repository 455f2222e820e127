# Tests remounting with only `ro`, as BuildKit and older releases of runc do, which fails if other flags are locked.
#: requires has_fresh_roots
#: use roots
#: timeout 240
#: unshare

## without and with root.size_bytes
remount='for at in /var/lib/docker /var/lib/containerd /var/lib/containers /tmp /var/tmp; do
    mkdir $at/a $at/b; mount --bind $at/a $at/b; mount -o remount,bind,ro,dev,suid $at/a $at/b
    touch $at/b/file 2> /dev/null || echo ro
  done | uniq -c; ! mknod /var/lib/docker/null c 1 3 2> /dev/null'
mount --bind ~ ~; mount -o remount,bind,nodev,nosuid ~; cd; dev --root ~/system; job "$remount"
#>       5 ro
set_root cache_bytes=0 root.size_bytes=32MiB; job "$remount"
#>       5 ro
