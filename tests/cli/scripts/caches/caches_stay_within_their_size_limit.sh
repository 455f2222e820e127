# Tests that caches do not fill the disk.
#: dev --workers 1

with_key() { remuda run --wait-clean --job-label job-key=$1 -- sh -c "$2"; }
fill() { with_key $1 "mkdir -p ~/.cache/$2; head -c $3 /dev/urandom > ~/.cache/$2/f"; }
list() { for key; do with_key $key 'echo "[$(ls ~/.cache 2> /dev/null)]"'; done | xargs; }
at_most() { when "[ \$(find ~/dev -name f -path '*/kept/*' | wc -l) -le $1 ]"; }
set_pool() { remuda pool update default --set $1 > /dev/null; }

## the least recently used cache is deleted
set_pool cache_bytes=5MiB; fill old a 2M; fill new b 2M; list old
#> [a]
fill newest c 2M; at_most 2; list new old newest
#> [] [a] [c]
fill newest huge 6M; at_most 2; list newest old
#> [c] [a]
set_pool cache_bytes=0; list newest
#> []
at_most 0; list old
#> []

## disk space is low
set_pool cache_bytes=5MiB; fill old a 1M; list old
#> [a]
# The worker stays in service, but has less than twice the free space that the pool requires.
set_pool health.disk_free_bytes=$(($(df -B1 --output=avail ~ | tail -n 1) * 3 / 4)); list old old
#> [a] []
remuda worker list | grep Maintenance
#> [exit 1]
