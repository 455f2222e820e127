# Tests that a file whose owner is outside the job's range of IDs belongs to root, and loses its setuid bit.
#: requires has_fresh_roots
#: use roots
#: timeout 240
#: dev --workers 1 --root ~/system

change_files() {
  set_root root.from=$1
  job 'cd /opt; stat -c %u:%g:%a . key link known tool; cat key; echo >> key; touch new; rm link' | xargs
}

## a directory
system ~/other; cd ~/other; mkdir -m 750 opt; echo key > opt/key; ln -s key opt/link; touch opt/{known,tool}
chmod 600 opt/key; chmod 644 opt/known; chown -hR 1500000000:1500000000 opt; chown 1000 opt/known; chmod 6755 opt/tool
change_files ~/other
#> 0:0:750 0:0:600 0:0:777 1000:0:644 0:0:755 key

## an archive
tar -C ~/other -cf ~/root.tar .; change_files ~/root.tar
#> 0:0:750 0:0:600 0:0:777 1000:0:644 0:0:755 key

## an image
mksquashfs ~/other ~/root.img -quiet -no-progress; change_files ~/root.img
#> 0:0:750 0:0:600 0:0:777 1000:0:644 0:0:755 key
