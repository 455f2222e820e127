# Tests updates of a source or of the settings that must not reach a job.
#: requires has_fresh_roots
#: use roots
#: timeout 240
#: unshare

retry() { set_root root.timeout=$((++attempts))m; failed_builds; job 'cat /version'; }
publish() { echo $1 > ~/version; tar -b 1 -cf $2 -C ~/system . -C ~ version; }

## an archive ends before or inside its last header
publish 1 ~/whole.tar; cp ~/whole.tar ~/root.tar; dev --root ~/root.tar; free
for missing in 2048 2000; do head -c -$missing ~/whole.tar > ~/cut.tar; mv ~/cut.tar ~/root.tar; retry; done
#> unpacking root.from has failed{}
#> 1
#> unpacking root.from has failed{}
#> 1

## an unusable download is fetched again
publish 1 ~/served; dev --root ~/system
set_root root.from=$HOME/fetched "root.fetch=['cp', '$HOME/served', '$HOME/fetched']"
echo unavailable > ~/served; rm ~/fetched; retry
#> unpacking root.from has failed{}
#> 1
publish 2 ~/served; retry
#> 2

## the settings change before a lease's first command
WORKERS=0 dev --root ~/system
use_file() {
  remuda pool update default --set "root.prepare=['touch', '$1']" --set "root.start=['ls', '$1']" > /dev/null
}
use_file /one; add_agent '' '' ''
REMUDA_LEASE=~/lease.json remuda acquire --wait 1m &> /dev/null
use_file /two; when 'job "ls /two"'; REMUDA_LEASE=~/lease.json remuda exec -- ls /one
#> /one
REMUDA_LEASE=~/lease.json remuda return &> /dev/null
