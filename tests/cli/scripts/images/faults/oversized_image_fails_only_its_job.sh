# Tests oversized images in a pool that would take its worker out of service after two failed jobs.
#: use images
#: requires has_image_tools
#: timeout 240
#: unshare

## too many bytes, files or layers, and an endless manifest
try() { push bad:1 "$@"; refused $OPEN/bad:1; }
cluster 1 'image_bytes = 5000000'; set_root faults.worker_jobs=2 root.on_demand=true; push good:1 base
try 'zeros bomb 20000000'
#> 125 IMAGE_TOO_LARGE
try 'random r 6000000'
#> 125 IMAGE_TOO_LARGE
try "$(seq -s ';' -f 'file f%g' 1500)"
#> 125 IMAGE_TOO_LARGE
for _ in {1..129}; do layers+=('dir d'); done; try "${layers[@]}"
#> 125 IMAGE_INVALID
fault endless; refused $FAULTY/good:1; grep -q 'larger than 4 MiB' ~/error
#> 125 IMAGE_PULL_FAILED
nothing_left; out_of_service_events; in_image $OPEN/good:1 'echo works'
#> works
