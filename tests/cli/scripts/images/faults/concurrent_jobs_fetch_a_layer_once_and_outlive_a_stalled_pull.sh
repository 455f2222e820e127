# Tests jobs that need the same layer at the same time.
#: use images
#: requires has_image_tools
#: timeout 240
#: unshare

## eight jobs, a job that waits for a stalled pull, and root.timeout
cluster 8; push ci:1 base 'random r 3000000; file v one'
for _ in {1..8}; do in_image $FAULTY/ci:1 'cat /v' & done | uniq -c
#>       8 one
grep -c "^GET .*$(layer ci:1 1)" ~/servers/requests
#> 1

push ci:2 base 'random other 3000000; file v two'; fault stall; refused $FAULTY/ci:2 --job stalled > /dev/null &
first=$!; stalled; login $FAULTY; in_image $FAULTY/ci:2 'cat /v' --registry-auth &
when '[ $(grep -c "^HEAD .*manifests/2" ~/servers/requests) = 2 ]'; remuda stop stalled > /dev/null; wait $first $!
#> two

set_root root.timeout=2s; all_free; push ci:3 base 'random third 3000000'; fault stall
refused $FAULTY/ci:3; grep -q root.timeout ~/error
#> 125 IMAGE_PULL_FAILED
nothing_left
