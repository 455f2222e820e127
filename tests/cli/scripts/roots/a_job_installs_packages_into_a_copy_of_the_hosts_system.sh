# Tests `--root host` with a Debian package that the test builds.
#: requires has_fresh_roots
#: use roots
#: timeout 240
#: unshare

## apt-get and a user of the package's, but none of the host's secrets
mkdir -p tool/DEBIAN tool/usr/bin; printf '#!/bin/sh\nid -un\n' > tool/usr/bin/made-up
printf '#!/bin/sh\nuseradd -m made-up\n' > tool/DEBIAN/postinst
printf 'Package: made-up\nVersion: 1\nArchitecture: all\nMaintainer: a <a@example.com>\nDescription: x\n' \
  > tool/DEBIAN/control
chmod -R 755 tool; dpkg-deb -b tool made-up.deb > /dev/null; commit
hide_unrelated_software; mountpoint -q /opt || exit
echo restored > /opt/tool; chmod 644 /opt/tool; dev --root host

job 'apt-get install -y ./made-up.deb > log 2>&1 || cat log; su - made-up -c made-up' .
#> made-up
job 'command -v made-up || id made-up || dpkg -s made-up' 2> /dev/null
#> [exit 1]
command -v made-up || id made-up 2> /dev/null
#> [exit 1]
job "grep -vc '^[^:]*:\*:' /etc/shadow; ls -A /root /home /etc/ssl/private | grep -vc '^/\|^$'
  ! ls $HOME/dev" 2> /dev/null
#> 0
#> 0

# A file that was restricted by mistake returns, although the host is again as it was when the template was built.
# The mount point makes the rebuild in between fail at once. The lock keeps the agent from deleting it as unused.
lock=$(echo ~/dev/templates/*.lock); blocked=${lock%.lock}-new
flock $lock sh -c "mkdir $blocked && mount -t tmpfs none $blocked" || exit
chmod 600 /opt/tool; set_root root.timeout=20m; when 'fact root | grep failed'; job 'ls /opt'
umount --lazy $blocked; chmod 644 /opt/tool; set_root root.timeout=21m; job 'cat /opt/tool'
#> restored

# The copy of the host does not stand in for another source.
set_root root.from=$HOME/missing cleaning.attempts=1; when '[ "$(fact state)" = Maintenance ]'; failed_builds
#> root.from: {}/missing{}
