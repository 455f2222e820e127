# Tests the errors that operators see on a host that cannot create roots.
#: requires has_fresh_roots
#: use roots
#: timeout 240
#: unshare

## containment, cgroups, passt and the file system
reason() (dev --root ~/system; grep -o 'no fresh root.*' ~/dev.log)
REMUDA_AGENT__CONTAINMENT=off reason
#> no fresh root: a fresh root needs containment = "strongest"{}
REMUDA_AGENT__CGROUP=off reason
#> no fresh root: a fresh root needs cgroup v2{}

add_lan; mount --bind /dev/null $(realpath $(command -v pasta))
dev --root ~/system; grep -o 'To use Docker.*' ~/dev.log
#> To use Docker in jobs, install the passt package.
set_root root.network=own cleaning.attempts=1; fact evidence
#> {}package passt is missing: install it, or set root.network = "host"
kill $DEV; wait

mkdir ~/{upper,work,merged}
mount -t overlay -o lowerdir=$HOME/system,upperdir=$HOME/upper,workdir=$HOME/work x ~/merged
reserve_user_ids
remuda dev --data-dir ~/merged/dev --base-port 0 --replicas 1 --workers 1 --root ~/system |& grep -o 'no fresh root.*'
#> no fresh root: the file system of state_dir {}: put it on ext4, xfs or btrfs
