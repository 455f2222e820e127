# Tests that a replica does not keep acknowledging writes to files that no longer exist.
#: use recovery
#: timeout 120
# A new replica writes a backup at once, which would notice the damage first and has temporary files among the others.
create_idle_replica() { rm -rf 1 1.history; create_cluster 1; when "grep 'wrote a backup' 1.log"; }

## the files are deleted, or replaced with a copy
for damage in 'rm -r log' 'rm -r state' 'cp log/journal copy; mv copy log/journal' 'rm store' \
  'rm log/rows/CURRENT' 'rm log/rows/MANIFEST-*' 'rm state/db-*/*.sst'; do
  create_idle_replica; (cd 1/replica; eval "$damage")
  wait ${REPLICAS[1]} || grep -om1 'replica/[^ ]* was deleted or replaced' 1.log
done
#> replica/log/{} was deleted or replaced
#> replica/state/{} was deleted or replaced
#> replica/log/journal was deleted or replaced
#> replica/store was deleted or replaced
#> replica/log/rows/CURRENT was deleted or replaced
#> replica/log/rows/MANIFEST-{} was deleted or replaced
#> replica/state/{}.sst was deleted or replaced

## a script deletes all .log files, and the replica saves their entries
create_idle_replica; create_pools a; find 1 -name '*.log' -delete
when "grep 'saved the entries' 1.log"; create_pools b; stop_replicas TERM 1

# The journal has a second copy of the entries, until it wraps around.
rm 1/replica/log/journal; start_replicas 1; await_replicas 1; pool_names
#> a b

## a tool rotates the .log files, shortly before the replica stops
for rotate in 'mv $file ${file%.log}.1.log; touch $file' ': > $file'; do
  create_idle_replica; create_pools a
  for file in 1/replica/log/rows/*.log; do when "test -s $file"; eval "$rotate"; done
  create_pools b; stop_replicas TERM 1; grep -om1 'saved the entries' 1.log || exit
  start_replicas 1; await_replicas 1; pool_names; stop_replicas KILL 1
done
#> saved the entries
#> a b
#> saved the entries
#> a b
