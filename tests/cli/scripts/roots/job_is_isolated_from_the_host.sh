# Tests that a job in a fresh root can neither inspect nor change its host.
#: requires has_fresh_roots
#: use roots
#: timeout 240
#: dev --workers 1 --root ~/system

## no process, variable, open file or device
# Write to a file rather than a pipe, because `ps` could run before the shell has started the other end of the pipe.
job 'ps -o pid= > /tmp/pids; wc -l < /tmp/pids
  wc -c < /proc/1/environ; ls -l /proc/1/fd /proc/self/fd | grep -c remuda; cat /proc/$PPID/environ
  mknod /tmp/disk b 8 0; chmod 666 /dev/null; ls /dev/*da /dev/nvme* /dev/loop0; ls /proc/1/root/usr' 2> /dev/null
#> 4
#> 0
#> 0
#> share

## a directory in root.show is read-only, and its private files are unreadable
mkdir -p ~/tools/inner; chmod 777 ~/tools; echo open > ~/tools/open; echo secret > ~/tools/key; chmod 600 ~/tools/key
mount -t tmpfs -o mode=777 x ~/tools/inner; set_root "root.show=['$HOME/tools']"
job "cd $HOME/tools; cat open key; mount -o remount,rw . ; mount -o remount,bind,rw inner; umount inner
  ! touch new inner/new" 2> /dev/null
#> open
find ~/tools -name new; set_root 'root.show=[]'; umount ~/tools/inner

## neither the host's root nor the agent's directory is a template or shown, by any name
remuda pool update default --set root.from=/ 2>&1 | grep -o 'must not be /'
#> must not be /
ln -s / ~/top
for setting in root.from="$HOME"{/top,,/dev/agent-1/workers}; do
  set_root "$setting" cleaning.attempts=1; failed_builds | grep -o '^root.[a-z]*:\|state_dir' | xargs
done
#> root.from: state_dir
#> root.from: state_dir
#> root.from: state_dir
set_root root.from=$HOME/system "root.show=['$HOME/dev']"; fact state; fact evidence
#> Maintenance
#> root.show: {} overlaps the agent's state_dir{}
set_root 'root.show=[]'

## a setuid program in cleaning.folders does not belong to the host's root, and is gone afterwards
mkdir ~/scratch; set_root "cleaning.folders=['$HOME/scratch']"
remuda acquire -- bash -c 'remuda exec -- sh -c "cp /bin/busybox \$REMUDA_FOLDERS/sh; chmod 4755 \$REMUDA_FOLDERS/sh"
  [ $(stat -c %u ~/scratch/sh) -gt 1000000000 ] && echo nobody'
#> nobody
free; ls ~/scratch
