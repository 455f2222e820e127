# Tests layers that depend on those beneath them against umoci, because Podman unpacks each layer by itself.
#: use images
#: requires has_image_tools
#: timeout 240
#: unshare

## links into lower layers, missing parents and many layers
isolate_podman; cluster
push ci:1 base 'dir data mode=750 owner=5; file data/a one; dir usr; dir usr/lib; symlink data/lib ../usr/lib' \
  'hardlink data/b data/a; file data/lib/through x; file usr/new/deep/file x'
copy docker://$OPEN/ci:1 oci:layout:1; echo unpadded > inserted; umoci insert --image layout:1 inserted /data/inserted
copy oci:layout:1 docker://$OPEN/ci:2; umoci unpack --image layout:1 bundle
diff <(in_image $OPEN/ci:2 "$LISTING") <(chroot bundle/rootfs /bin/sh -c "$LISTING")
#> [exit 0]

# Remuda has its own rules for devices, large IDs and whiteouts behind a link.
push ci:3 base 'device null; file large x owner=2000000; dir a; dir b; file b/x kept' 'symlink a b; file a/.wh.x'
in_image $OPEN/ci:3 'ls /null 2> /dev/null; stat -c %u:%g /large; cat /b/x'
#> 65534:65534
#> kept

for number in {1..126}; do more+=("file n $((number % 2))"); done
push ci:4 base "${more[@]}" 'file n 127'; in_image $OPEN/ci:4 'cat /n'
#> 127
