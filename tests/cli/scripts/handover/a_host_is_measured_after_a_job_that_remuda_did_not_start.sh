# Tests the agent setting `measure_host`, on a small disk that a job fills.
#: requires is_root
#: unshare
#: use basics
#: use roots
start_host() {
  mkdir -p ~/disk; mount -t tmpfs -o size=100m disk ~/disk; export STATE=~/disk/state; reserve_user_ids
  WORKERS=0 dev --root off; configure "cleaning.folders=['$HOME/disk/{worker}']"
  add_agent "commands = false"$'\n'"$1" '' "${@:2}"; free
}

## the cleaning waits for the job, and then finds the disk full
start_host ''; remuda pool get default > /dev/null
quiet remuda acquire --job fill --ttl 1h --lease-file lease.json
mkdir -p ~/disk/w-1; touch ~/disk/w-1/artifact; fallocate -l 95M ~/disk/core
quiet remuda stop fill; remuda worker get w-1 -o json | jq -r .worker.handover.jobId; ls ~/disk/w-1
#> fill
#> artifact
exits 10 DISK_LOW remuda return w-1 --job fill --work-stopped > /dev/null; ls ~/disk/w-1
#> [exit 0]

## the host's other workers are checked too
start_host 'measure_host = true' ''; quiet remuda acquire --pool default/w-1; fallocate -l 95M ~/disk/core
exits 10 DISK_LOW remuda return w-1 > /dev/null; remuda worker get w-2 -o json | jq '.worker.state == "STATE_AVAILABLE"'
#> false

## a job's symlink is not followed, even when the worker is resumed
start_host ''; mkdir data; touch data/precious; quiet remuda acquire; ln -s "$PWD/data" ~/disk/w-1
exits 10 LEFTOVER_FILES remuda return w-1 > /dev/null; remuda worker resume w-1 &> /dev/null
when '[ "$(fact state)" = Maintenance ]'; ls data
#> precious

## an operator's symlink and mount are accepted by resuming a clean worker
start_host ''; quiet remuda acquire; quiet remuda return w-1; quiet remuda worker maintenance w-1 --reason disks
mkdir -p larger/cache cache; touch cache/kept; mount --bind cache larger/cache; ln -s "$PWD/larger" ~/disk/w-1
quiet remuda worker resume w-1; quiet remuda acquire --wait 20s; touch larger/artifact; quiet remuda return w-1; find larger -type f
#> larger/cache/kept

## an agent that opts out is not measured, and the pool warns about its thresholds
start_host 'measure_host = false'; remuda pool get default > /dev/null
#> warning: {}the thresholds apply to none of the pool's workers{}
quiet remuda acquire --job own; fallocate -l 95M ~/disk/core; remuda return w-1 --job own > /dev/null
#> [exit 0]
