# Tests that a detached job does not pause at its output limit, and that a follower that keeps up misses nothing.
#: use basics
#: env REMUDA_AGENT__JOB_OUTPUT_BYTES=65536
#: dev --workers 2

## without a reader, the job ends before a timeout that is shorter than the wait for one
remuda run -d --job alone -- timeout 9 sh -c 'seq 200000; seq 200000 >&2' > name
when 'remuda jobs alone | grep "was clean"'; remuda logs -f --tail 1 alone 2>&1 | xargs
#> 200000 200000

## a follower gets several times the limit
release() { find ~/dev -type d -path '*/leases/*/work' -exec touch {}/go-$1 ';' 2> /dev/null; }
job='for n in $(seq 8); do head -c 30000 /dev/zero; until [ -e go-$n ]; do sleep 0.02; done; done'
quiet remuda run -d --job followed -- sh -c "$job"; remuda logs -f followed > out & reader=$!
for n in {1..8}; do when "[ \$(wc -c < out) = $((n * 30000)) ]"; release $n; done
wait $reader; wc -c < out
#> 240000
