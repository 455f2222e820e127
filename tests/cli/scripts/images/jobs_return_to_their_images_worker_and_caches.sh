# Tests that a job prefers the worker that last ran its image, and that each tag has its own caches.
#: use images
#: requires has_image_tools
#: timeout 240
#: unshare

## two tags, one of which moves
cluster 3; push py:1 base 'file v 1'; push py:2 base 'file v 2'
worker_of() { in_image $OPEN/py:$1 hostname --wait-clean; }
remuda acquire --wait 20s --image $OPEN/py:1 > /dev/null 2>&1; first=$(remuda exec -- hostname)
second=$(worker_of 2); remuda return > /dev/null
for _ in 1 2; do [ $(worker_of 2) = $second ] && [ $(worker_of 1) = $first ] && echo warm; done
#> warm
#> warm

record='mkdir -p ~/.cache; cat /v >> ~/.cache/seen; xargs < ~/.cache/seen'
cached() { in_image $OPEN/py:$1 "$record" --pool default/w-1 --job-label job-key=k; }
cached 1
#> 1
cached 2
#> 2
push py:1 base 'file v moved'; cached 1
#> 1 moved
