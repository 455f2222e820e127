# Tests that a running job keeps its view of the files when the host mounts a file system or replaces a file in /etc.
#: requires is_root && type setpriv pasta && unshare -mn true
#: use basics
#: use isolation
#: unshare

# running KIND: starts a job on a host that has its own /etc, and that propagates its mounts as systemd does.
running() {
  isolated_host; mkdir -m 777 /mnt/{cache,cache/disk,disk}; mkdir /mnt/{upper,overlay}; hostname build-1
  mount -t overlay -o lowerdir=/etc,upperdir=/mnt/upper,workdir=/mnt/overlay private /etc; mount --make-rshared /mnt
  echo '10.9.0.1 build-1' > /etc/hosts
  agent "$1" 'shared_paths = ["/mnt/cache"]'; quiet remuda acquire --wait 30s --ttl 2m
  remuda exec -- sh -c 'sleep 99 > /dev/null 2>&1 &'
}

mounts() {
  running "$1"; for disk in /mnt/disk /mnt/cache/disk; do mount -t tmpfs new $disk; echo data > $disk/file; done
  when "remuda exec -- grep ' /mnt/disk ro' /proc/self/mountinfo"
  remuda exec -- sh -c 'cat /mnt/disk/file; touch /mnt/disk/x /mnt/cache/disk/x /tmp/x'; quiet remuda return
}

# Replaces the files twice, as `useradd` and `sed -i` do.
replaces() {
  running "$1"; look() { remuda exec -- sh -c 'getent passwd $(id -u); getent group $(id -g); cat /etc/hosts'; }; look > ~/before
  for _ in 1 2; do sed -i '' /etc/{passwd,group,hosts}; when 'look | cmp - ~/before'; done
  grep -c 'Remuda job' ~/before; quiet remuda return
}

## a new mount under a root agent
mounts root
#> data
#> touch: {}/mnt/disk/x{}Read-only file system

## a new mount under an ordinary user's agent
mounts user
#> data
#> touch: {}/mnt/disk/x{}Read-only file system

## replaced files under a root agent
replaces root
#> 1

## replaced files under an ordinary user's agent
replaces user
#> 1
