# Tests what a job finds in an image, with Podman as the reference.
#: use images
#: requires has_image_tools
#: timeout 240
#: unshare

## every kind of file and whiteout, in three image formats
isolate_podman; cluster; long=$(printf 'n%.0s' {1..200}); capability=0100000200200000000000000000000000000000
push --env PATH=/usr/bin:/bin --env 'GREETING=a b=c' --env EMPTY= --env LANG=de_DE ci:1 base \
  "dir data; dir data/kept mode=2750 owner=1000; file data/kept/a one; file data/gone x; dir data/gone-tree;
    file data/gone-tree/a x; dir data/first; file data/first/old x; dir data/last; file data/last/old x;
    dir data/last/sub; file data/last/sub/old x; file data/to-dir x; dir data/to-file; file data/to-file/a x;
    dir data/to-link; file data/to-link/a x; file data/changed old; file data/setuid x mode=4755 owner=7;
    hardlink data/twin data/setuid mode=4755 owner=7; fifo data/pipe; symlink data/dangling /nowhere owner=9;
    dir data/$long; file data/$long/$long long; symlink data/far $long/$long; file data/é ü; file data/closed x mode=0;
    file data/capable x mode=755 xattr:security.capability=$capability xattr:user.note=6869" \
  "dir data; file data/.wh.gone; hardlink data/.wh.gone-tree data/kept/a; dir data/first; file data/first/.wh..wh..opq;
    file data/first/new x; dir data/last; file data/last/new x; dir data/last/sub; file data/last/sub/new x;
    file data/last/.wh..wh..opq; dir data/to-dir; file data/to-dir/a x; file data/to-file now;
    symlink data/to-link kept; file data/changed new mode=600" \
  "dir data; file data/gone again; dir usr; random usr/large 3000000; file data/.wh.never-there"
same_as_podman $OPEN/ci:1
#> same {}

ours() { grep -E '^(PATH|GREETING|EMPTY|LANG)=' | sort; }
private_podman inspect $(private_podman create --network none $OPEN/ci:1) | jq -r '.[].Config.Env[]' | ours > variables
in_image $OPEN/ci:1 env | ours | diff - variables && wc -l < variables
#> 4

remuda acquire --wait 20s --image $OPEN/ci:1 > /dev/null 2>&1; remuda exec -- sh -c 'echo $(id -u) $PWD'
#> 0 /work
init=$(cat $(groups_of $STATE)/*/job/init/cgroup.procs | head -n 1)
nsenter -t $init -U python3 -c 'import os, sys; print(*(os.getxattr(0, name).hex() for name in sys.argv[1:]))' \
  security.capability user.note < /proc/$init/root/data/capable
#> 0100000200200000000000000000000000000000 6869
remuda return > /dev/null

copy --format v2s2 docker://$OPEN/ci:1 docker://$OPEN/docker:1; in_image $OPEN/docker:1 "$LISTING" | diff - ~/theirs
copy --dest-compress-format zstd docker://$OPEN/ci:1 oci:zstd:1
copy --preserve-digests oci:zstd:1 docker://$OPEN/zstd:1; in_image $OPEN/zstd:1 "$LISTING" | diff - ~/theirs
curl -sL $OPEN/v2/zstd/blobs/sha256:$(layer zstd:1 1) | head -c 4 | od -An -tx1
#>  28 b5 2f fd
