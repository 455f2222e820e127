# Tests that no job gets a root that broke while it was waiting.
#: requires has_fresh_roots
#: use roots
#: timeout 240
#: unshare

## just before a job, and on an idle worker
kill_part() {
  free; when waiting_root; old=$(waiting_root); cgroup=$(dirname $(readlink ${old%/*}/group))/$1
  echo 1 > $cgroup/cgroup.kill; when "! grep 'populated 1' $cgroup/cgroup.events"
}
add_lan; dev --root ~/system; kill_part root; job 'ip -o link | grep -c eth0'
#> 1
for part in root job; do kill_part $part; when 'waiting_root | grep -vx $old'; done; job 'ip -o link | grep -c eth0'
#> 1
