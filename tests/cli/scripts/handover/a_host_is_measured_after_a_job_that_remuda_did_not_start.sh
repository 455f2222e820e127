# Tests the agent setting `measure_host`, on a small disk that a job fills.
#: requires is_root
#: unshare
#: use basics
#: use roots
start_host() {
  mkdir -p ~/disk; mount -t tmpfs -o size=100m disk ~/disk; export STATE=~/disk/state; reserve_user_ids
  WORKERS=0 dev --root off; configure "cleaning.folders=['$HOME/disk/{worker}']"
  add_agent "commands = false"$'\n'"$1" ''; free
}

## the cleaning waits for the job, and then finds the disk full
start_host 'measure_host = true'; remuda pool get default > /dev/null
quiet remuda acquire --job fill --ttl 1h --lease-file lease.json
mkdir -p ~/disk/w-1; touch ~/disk/w-1/artifact; fallocate -l 95M ~/disk/core
quiet remuda stop fill; remuda worker get w-1 -o json | jq -r .worker.handover.jobId; ls ~/disk/w-1
#> fill
#> artifact
exits 10 DISK_LOW remuda return w-1 --job fill --work-stopped > /dev/null; ls ~/disk/w-1
#> [exit 0]

## without the setting, the pool warns about its thresholds
start_host ''; remuda pool get default > /dev/null
#> warning: {}the thresholds apply to none of the pool's workers{}
quiet remuda acquire --job own; remuda return w-1 --job own > /dev/null
#> remuda: this machine has the job's lease file, so this return implies --work-stopped
