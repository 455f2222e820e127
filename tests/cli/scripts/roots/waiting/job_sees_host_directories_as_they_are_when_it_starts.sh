# Tests changes to a host's directories after the root for the next job has been created.
#: requires has_fresh_roots
#: use roots
#: timeout 240
#: unshare

## a link is switched, a directory is recreated, and file systems come and go
umask 022; mkdir ~/{old,new}; touch ~/old/535 ~/new/550; ln -s ~/old ~/driver
dev --root ~/system
set_root "root.show=['$HOME/driver']" 'root.start=["sh", "-c", "cat /proc/sys/kernel/random/uuid > /id"]'
after() { free; when waiting_root; eval "$1"; job "cd $HOME/driver; find . -type f"; }
after 'ln -sfn ~/new ~/driver'
#> ./550
after 'rm -r ~/new; mkdir ~/new; touch ~/new/recreated'
#> ./recreated
after 'mount -t tmpfs disk ~/new; mkdir ~/new/lib; touch ~/new/lib/mounted'
#> ./lib/mounted
after 'mount -t tmpfs disk ~/new/lib; touch ~/new/lib/nested'
#> ./lib/nested
after 'umount ~/new/lib; mount -t tmpfs disk ~/new/lib; touch ~/new/lib/replaced'
#> ./lib/replaced
after 'umount -R ~/new'
#> ./recreated

# A new file is no reason to discard the root.
free; when waiting_root; id=$(cat "$(dirname "$(waiting_root)")/disk/upper/id"); touch ~/new/added
job "grep -c $id /id; ls $HOME/driver/added"
#> 1
#> {}/added
