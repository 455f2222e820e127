# Tests broken images in a pool that would take its worker out of service after two failed jobs.
#: use images
#: requires has_image_tools
#: timeout 240
#: unshare

## missing, corrupt and unusable as a root
try() { push "$@"; refused $OPEN/bad:1; }
cluster 1 'image_bytes = 5000000'; set_root faults.worker_jobs=2 root.on_demand=true; push good:1 base
refused $OPEN/good:2
#> 125 IMAGE_NOT_FOUND
refused $OPEN/none:1
#> 125 IMAGE_NOT_FOUND

push bad:1 'random r 200000'; blob=$(layer bad:1 0); blobs=~/servers/storage/docker/registry/v2/blobs/sha256
printf x | dd of=$blobs/${blob::2}/$blob/data bs=1 seek=100000 conv=notrunc 2> /dev/null
refused $OPEN/bad:1; grep -q 'is corrupt' ~/error
#> 125 IMAGE_INVALID
seq 9999 > text; tar -cf whole.tar text; head -c 49000 whole.tar > cut.tar; try bad:1 @cut.tar
#> 125 IMAGE_INVALID
try bad:1 @text
#> 125 IMAGE_INVALID
try --layer-type application/vnd.cncf.helm.chart.content.v1.tar+gzip bad:1 'dir d'
#> 125 IMAGE_INVALID

try bad:1 'dir etc/hosts'
#> 125 ROOT_UNAVAILABLE
refused $OPEN/bad:1
#> 125 ROOT_UNAVAILABLE
nothing_left; out_of_service_events; in_image $OPEN/good:1 'echo works'
#> works
