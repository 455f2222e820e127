# Tests an agent whose disk is smaller than its `image_bytes`.
#: use images
#: requires has_image_tools
#: timeout 240
#: unshare

## room for one image
small_disk 80M; cluster 1 'image_bytes = 1000000000'
for name in a b; do push $name:1 base "zeros $name 28000000"; in_image $OPEN/$name:1 "echo $name"; nothing_left; done
#> a
#> b
layers
#> 2
push b:1 base 'zeros moved 28000000'; in_image $OPEN/b:1 'ls /moved'
#> /moved
nothing_left; layers
#> 2
push huge:1 base 'zeros huge 60000000'; refused $OPEN/huge:1; grep -q 'disk is too full' ~/error
#> 125 IMAGE_TOO_LARGE

# Another program fills the disk during a pull.
nothing_left; push c:1 base 'random c 6000000'; fault stall; refused $FAULTY/c:1 &
stalled; fallocate -l $(($(df -B 1 --output=avail ~/disk | tail -n 1) - 18000000)) ~/disk/other; fault; wait $!
#> 125 IMAGE_TOO_LARGE
nothing_left; rm ~/disk/other; in_image $OPEN/c:1 'echo c'; ! out_of_service_events
#> c
