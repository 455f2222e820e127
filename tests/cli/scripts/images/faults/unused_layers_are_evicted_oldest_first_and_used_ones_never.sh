# Tests the agent's `image_bytes`.
#: use images
#: requires has_image_tools
#: timeout 240
#: unshare

## room for three of four images
cluster 2 'image_bytes = 30000000'; for name in held a b c; do push $name:1 base "zeros $name 8000000"; done
stored() { [ "$(basename -a $STATE/images/*/files/* | grep -x 'held\|a\|b\|c' | sort | xargs)" = "$1" ]; }
remuda acquire --wait 20s --image $OPEN/held:1 > /dev/null 2>&1; remuda exec -- true
for name in a b a c; do in_image $OPEN/$name:1 true --wait-clean; done
when 'stored "a c held"'; remuda exec -- sh -c 'wc -c < /held'
#> 8000000
remuda return > /dev/null; in_image $OPEN/b:1 'wc -c < /b'; when 'stored "a b c"'
#> 8000000
