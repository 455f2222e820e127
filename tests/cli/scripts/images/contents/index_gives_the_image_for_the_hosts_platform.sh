# Tests images that are built for several architectures, or for another one.
#: use images
#: requires has_image_tools
#: timeout 240
#: unshare

## with and without the host's architecture
isolate_podman; cluster
push --index s390x,host,riscv64 multi:1 base 'dir data; file data/arch ARCH'; same_as_podman $OPEN/multi:1
#> same 3
push --index s390x,riscv64 multi:2 'dir d'; refused $OPEN/multi:2
#> 125 IMAGE_INVALID
grep -o 'built for.*, not' ~/error
#> built for linux/s390x, linux/riscv64, not
push --arch s390x multi:3 'dir d'; refused $OPEN/multi:3
#> 125 IMAGE_INVALID
