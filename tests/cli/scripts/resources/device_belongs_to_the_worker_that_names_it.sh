# Tests mock devices with the numbers of /dev/full and /dev/random, which the test's own /dev does not contain.
#: requires has_fresh_roots
#: use roots
#: timeout 240
#: unshare
#: use resources

## an alias, a link and a device that is unplugged
mkdir ~/mock; mount -t tmpfs -o mode=755 mock ~/mock; cp -a /dev/{null,zero,urandom,net,fd,std*} ~/mock
mkdir -m 755 ~/mock/{shm,by-id}; mount --move ~/mock /dev
mknod -m 666 /dev/gpu0 c 1 7; mknod -m 666 /dev/alias0 c 1 7; mknod -m 666 /dev/gpu1 c 1 8; ln -s ../gpu1 /dev/by-id/b
two_workers '' 'devices = ["/dev/gpu0"]' 'devices = ["/dev/by-id/b"]'; fact share
#> devices /dev/gpu0

opens='echo $(for name in gpu0 alias0 gpu1 zero; do head -c 1 /dev/$name > /dev/null 2>&1 && echo $name; done)'
open_and_unplug() {
  on 1 "$opens"; on 2 "$opens"
  mv /dev/gpu0 /dev/unplugged; on 1 'echo ran' 2>&1 | grep -o '^ran\|device /dev/gpu0 is missing' | uniq
  when 'fact state | grep Maintenance'; fact evidence | grep -o 'device /dev/gpu0 is missing'; on 2 'echo unaffected'
  mv /dev/unplugged /dev/gpu0; remuda worker resume w-1 &> /dev/null; free
}
open_and_unplug | tee plain
#> gpu0 alias0 zero
#> gpu1 zero
#> device /dev/gpu0 is missing
#> device /dev/gpu0 is missing
#> unaffected
set_root root.from=$HOME/system; open_and_unplug | diff plain -
on 1 'echo $REMUDA_ANNOTATION_SHARE_DEVICES'
#> /dev/gpu0
