# Tests connections that break in the middle of a layer.
#: use images
#: requires has_image_tools
#: timeout 240
#: unshare

## with and without support for ranges, and a killed registry
cluster; push ci:0 base; in_image $FAULTY/ci:0 true
for cut in cut cut-ranges; do push_new_layer $cut; fault $cut; in_image $FAULTY/ci:$cut 'cat /v'; done
#> cut
#> cut-ranges
grep -c Range= ~/servers/requests
#> 2

start_stalled_pull 4; kill -9 "${SERVERS[@]}"; wait "${SERVERS[@]}" 2> /dev/null; wait $CLIENT
#> [exit 125]
grep ^reason ~/error
#> reason: IMAGE_PULL_FAILED
nothing_left; SERVERS=(); registry open 127.0.0.1:5000; in_image $OPEN/ci:4 'cat /v'
#> 4
