# Tests roots that have links or files where Remuda mounts directories.
#: use images
#: requires has_image_tools
#: timeout 240
#: unshare

## in an image and in a template
inspect='echo $(ls -A /root/) $(stat -c %F /root /work /tmp /proc) $(ls /proc/self/stat); touch /work/a /tmp/a'
cluster; push points:1 base \
  'symlink root /run/.remuda-lease; symlink work /proc/1/root/etc; file tmp x; symlink proc /etc; file var x'
in_image $OPEN/points:1 "$inspect" --job-label job-key=k
#> directory directory directory directory /proc/self/stat
system ~/linked; rmdir ~/linked/root; ln -s /proc/sys ~/linked/root; ln -s /dev ~/linked/work
set_root root.from=$HOME/linked; job "$inspect" --job-label job-key=k
#> directory directory directory directory /proc/self/stat

# A link within the template stays.
system ~/ostree; rmdir ~/ostree/root; mkdir ~/ostree/var/roothome; touch ~/ostree/var/roothome/.profile
ln -s var/roothome ~/ostree/root; set_root root.from=$HOME/ostree; job 'ls -A /root/' --job-label job-key=k
#> .profile

# So does one within an image, with and without caches.
push ostree:1 base 'file var/roothome/.profile x; symlink root var/roothome'
in_image $OPEN/ostree:1 'ls -A ~/'; in_image $OPEN/ostree:1 'ls -A ~/' --job-label job-key=k
#> .profile
#> .profile
