# Tests that a process in a job's directory, which cleaning spares, does not follow the cache into the next job.
#: requires [ "$(id -u)" = 0 ]
#: use basics
#: dev --workers 1

with_cache() { remuda run --wait-clean --job-label job-key=build -- sh -c "$1"; }

## an operator's shell is in the cache when the job ends
configure cache_bytes=5MiB; with_cache 'mkdir -p ~/.cache/tool'; with_cache 'ls ~/.cache'
#> tool
with_cache 'echo up; until [ -e ~/.cache/tool/end ]; do sleep 0.1; done' > out &
job=$!; when 'grep up out'
(cd "$(find ~/dev -path '*/leases/*/.cache/tool')" && touch end && exec sleep 60) &
operator=$!; wait $job
kill $operator; remuda returns get w-1 | grep -o -e 'bystander=' -e 'cache-not-kept' | xargs
#> bystander= cache-not-kept
with_cache 'ls ~/.cache 2> /dev/null | wc -l'
#> 0
