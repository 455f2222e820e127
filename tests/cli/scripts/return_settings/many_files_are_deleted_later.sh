# Tests that a cleaning does not wait for the deletion of many files, and that the next job cannot reach them.
#: use basics
#: use enter
#: requires is_root
#: requires has_namespaces
#: unshare
#: timeout 180

# On a real disk, this many files would delay the syncs of every other test's replicas.
mkdir memory; mount -t tmpfs memory memory; cd memory; HOME=$PWD

# leave_files JOB: runs a job that leaves many files, directly in its directory and in a subdirectory.
leave_files() {
  lease "$1"
  remuda enter w-1 --job "$1" -- sh -c 'mkdir deep; for part in . deep; do (cd $part && seq -f old-%g 3000 | xargs touch); done'
  remuda returns get w-1 --wait 60s | grep ^temp | grep -c deleted-later
}

## on the agent's disk and on another one, the directory keeps its attributes
dev; mkdir work
for disk in same other; do
  [ $disk = same ] || mount -t tmpfs other work
  mkdir -m 2750 work/w-1; use_directory; quiet remuda worker maintenance w-1 --reason disk; quiet remuda worker resume w-1
  leave_files $disk; stat -c %a work/w-1; lease next-$disk
  remuda enter w-1 --job next-$disk -- sh -c 'find "$0" "$1" -name "old-*" | head -n 1' "$PWD/work" ~/dev
  when '! find work ~/dev -name "old-*" | grep .'; when_workers available 1
done
#> 1
#> 2750
#> 1
#> 2750

## a directory that is in use or mounted elsewhere is not replaced
dev; mkdir -p work/w-1 view; use_directory; mount --bind work/w-1 view
leave_files mounted; touch work/w-1/new; ls view
#> 1
#> new
