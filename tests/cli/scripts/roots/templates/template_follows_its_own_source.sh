# Tests changes to a source that are easy to miss, and things that must not get in the way of a rebuild.
#: requires has_fresh_roots
#: use roots
#: timeout 240
#: unshare

# Makes the host compare the template with its source.
recheck() { set_root root.timeout=$((++checks))m; }

## versions with equal sizes and times
for version in 1 2; do
  system ~/v$version; echo $version > ~/v$version/etc/version; find ~/v$version -exec touch -hd @1 {} +
done
ln -s v1 ~/current; dev --root ~/current
ln -sfn v2 ~/current; recheck; job 'cat /etc/version'
#> 2
cp -p ~/v1/etc/version ~/v2/etc; recheck; job 'cat /etc/version'
#> 1

## a mount in the source fails the build, unless jobs would miss nothing
system ~/mounted; mkdir ~/mounted/{dev,opt}; mount -t tmpfs none ~/mounted/dev; mount -t tmpfs none ~/mounted/opt
touch ~/mounted/dev/device; dev --root ~/mounted; free; failed_builds
touch ~/mounted/opt/tool; recheck; failed_builds; fact state
#> root.from: {}/mounted/opt is another file system, which is not copied{}
#> Available
set_root 'root.prepare=["true"]' cleaning.attempts=1; failed_builds; fact state
#> root.from: {}/mounted/opt is another file system, which is not copied{}
#> Maintenance
umount ~/mounted/opt; touch ~/mounted/opt/tool; recheck; failed_builds; job 'ls /opt'
#> tool

## a mount among the host's software fails the build, unless the pool shows it
hide_unrelated_software; mkdir -m 755 /opt/{data,tools}; mount -t tmpfs -o mode=755 none /opt/tools; touch /opt/tools/lint
dev --root ~/system; set_root root.from=host cleaning.attempts=1; failed_builds
#> root.from: /opt/tools is another file system, which is not copied{}
set_root 'root.show=["/opt/tools"]'; job 'ls /opt/tools'
#> lint

# Files count as a change even if their names suggest a service's data.
(umask 022; echo new > /opt/data/rules; echo new > /opt/rules.db); recheck; job 'cat /opt/data/rules /opt/rules.db'
#> new
#> new

## a daemon of the waiting root has its port on the host's network
dev --root ~/system
set_root root.network=host "root.start=['httpd', '-p', '127.0.0.1:8099', '-h', '/']"
when waiting_root; echo new > ~/system/version; recheck; job 'wget -qO- 127.0.0.1:8099/version'
#> new

# A template in which the daemon cannot start is still rejected.
mv ~/system/bin/httpd ~; recheck; job 'wget -qO- 127.0.0.1:8099/version'; mv ~/httpd ~/system/bin; rm ~/system/version
#> new

## a new template's daemon needs the port of one of the host's services
system ~/ported; WORKERS=0 dev --root ~/ported; STATE=~/ports; add_agent '' ''
busybox httpd -f -p 127.0.0.1:8098 -h ~/system & SERVERS=($!)
set_port() { echo $1 > ~/ported/port; recheck; }
set_port 8097; set_root root.network=host "root.start=['sh', '-c', 'httpd -p 127.0.0.1:\$(cat /port)']"
set_port 8098; fact root; job 'cat /port'
#> {}new one has failed: {}
#> 8097
set_root root.on_demand=true; job 'cat /port'
#> 8097
kill ${SERVERS[0]}; wait ${SERVERS[0]} 2> /dev/null; recheck; job 'cat /port'
#> 8098

## a source is replaced while it is copied, and again during `prepare`
for name in torn whole last; do system ~/$name; echo $name > ~/$name/version; done
mkdir -m 755 ~/torn/var/lib/dpkg ~/signals; mkfifo -m 640 ~/last/fifo; ln -s torn ~/release; dev --root ~/system
# The package manager's lock pauses the copy, after the agent has resolved the link.
python3 -c 'import fcntl, signal, sys
fcntl.lockf(lock := open(sys.argv[1], "w"), fcntl.LOCK_EX); print(flush=True); signal.pause()' \
  ~/torn/var/lib/dpkg/lock > ~/locked & locker=$!
when '[ -s ~/locked ]'; rm ~/dev/templates/source-*.lock
prepare="cat /version; until [ -e $HOME/signals/go ]; do sleep .1; done"
remuda pool update default --set root.from=$HOME/release --set "root.show=['$HOME/signals']" \
  --set "root.prepare=['sh', '-c', '$prepare']" > /dev/null
when 'ls ~/dev/templates/source-*.lock'; ln -sfn whole ~/release; rm ~/torn/version; kill $locker
log=~/dev/agent-1/workers/default._root/kept/prepare.log; when "[ -s $log ]"; cat $log
#> whole
ln -sfn last ~/release; touch ~/signals/go; deadline=$((SECONDS + 60))
when "job 'grep last /version' || ((SECONDS > $deadline))"; job 'stat -c "%F %a" /fifo'
#> fifo 640

## a source changes during two copies, and then during every copy
tar -cf ~/busy.tar -C ~/system .; ln ~/busy.tar ~/busier.tar; mkdir ~/wrapper; echo 2 > ~/changes
cat > ~/wrapper/tar << END
#!/bin/sh
left=\$(cat $HOME/changes); [ \$left = 0 ] || { echo \$((left - 1)) > $HOME/changes; echo >> $HOME/busy.tar; }
exec $(command -v tar) "\$@"
END
chmod +x ~/wrapper/tar; PATH=~/wrapper:$PATH dev --root ~/system
set_root root.from=$HOME/busy.tar; job 'echo built'; cat ~/changes
#> built
#> 0
echo 1000 > ~/changes; set_root root.from=$HOME/busier.tar; failed_builds
#> {}/busier.tar keeps changing while it is copied; stop what writes to it{}

## two pools fetch to one path
echo "cp -a $HOME/system/. $HOME/shared; echo \$1 | tee $HOME/shared/version >> $HOME/fetches" > ~/fetch
WORKERS=0 dev --root ~/system; remuda pool create next --set health.disk_free_bytes=10MiB > /dev/null
add_agent '' $'[[workers]]\npool = "next"\nname = "other"'
set_root root.from=$HOME/shared "root.fetch=['sh', '$HOME/fetch', 'stable']"
remuda pool update next --set root.from=$HOME/shared --set "root.fetch=['sh', '$HOME/fetch', 'next']" > /dev/null
job 'cat /version' --pool next; recheck; job 'cat /version' --pool default; xargs < ~/fetches
#> next
#> stable
#> stable next

# The other pool's fetch does not hide a later change.
echo updated > ~/system/etc/news; cp ~/system/etc/news ~/shared/etc; recheck
job 'cat /version /etc/news' --pool default
#> stable
#> updated

# Earlier releases did not record which command had fetched the source.
remuda pool update next --set "root.prepare=['touch', '/prepared']" > /dev/null; when "job 'ls /prepared' --pool next"
rm $STATE/templates/*.origin; recheck; job 'cat /version' --pool default
#> stable
