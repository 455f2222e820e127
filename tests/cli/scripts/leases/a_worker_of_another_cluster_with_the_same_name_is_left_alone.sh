# Tests that each command uses the lease of the cluster that it is sent to, regardless of which lease is newer.
#: use basics
#: dev --workers 1

## two clusters with a worker named w-1
first_endpoints=$REMUDA_ENDPOINTS leases=~/.local/state/remuda/leases
mkdir ~/second; HOME=~/second dev
first() { REMUDA_ENDPOINTS=$first_endpoints remuda "$@"; }
second() { remuda "$@"; }
for cluster in first second; do
  quiet $cluster acquire --pool default/w-1 --job me --wait 30s --ttl 5m
  quiet $cluster exec w-1 -- sh -c "echo $cluster >> where"
done
for cluster in second first; do $cluster exec w-1 -- cat where; $cluster exec -- cat where; done | xargs
#> second second first first
quiet first return w-1; exits 125 'another cluster' first exec w-1 -- rm where; ls $leases
#> {}.json

# A lease of another cluster is also refused when its file is named explicitly, and the file is kept.
REMUDA_LEASE=$(echo $leases/*) exits 4 'another cluster' first return; ls $leases
#> {}.json
second exec w-1 -- cat where; quiet second return; ls $leases
#> second
