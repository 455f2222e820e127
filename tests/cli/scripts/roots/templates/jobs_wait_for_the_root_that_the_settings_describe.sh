# Tests `root.prepare` and `root.start`, including commands that are slow or fail.
#: requires has_fresh_roots
#: use basics
#: use roots
#: timeout 240
#: dev --workers 1 --root ~/system

hosts() { remuda pool get default --toml | grep '^# root' | sed 's/([^)]*)/(..)/; s/ (see.*//'; }

## prepare runs once, and each job can change what it leaves
prepare='echo db:x:7:7::/: >> /etc/passwd; mkdir -p /home/db /run/db; chown db /home/db /run/db; echo 7 > /run/db.pid'
set_root "root.prepare=['sh', '-c', '$prepare; head -c 9 /dev/urandom > /home/db/seed; rm /bin/vi; sleep 999 &']"
for turn in first second; do
  job 'md5sum /home/db/seed; echo >> /home/db/seed; stat -c %U /home/db /run/db; ls /run/db.pid /bin/vi' > $turn
done 2> /dev/null
diff first second && xargs < first
#> {} /home/db/seed db db
fact root
#> {}prepared in{}

## a prepare that takes its time, and one that fails, keep jobs waiting
mkdir -m 755 ~/gate
remuda pool update default --set "root.show=['$HOME/gate']" --set cleaning.attempts=1 \
  --set "root.prepare=['sh', '-c', 'touch /new; echo waiting; until [ -e $HOME/gate/open ]; do sleep .1; done']" > /dev/null
when 'grep waiting ~/dev/agent-1/workers/*/kept/prepare.log'; remuda run --wait 5s -- echo ran 2>&1 | grep '^ran\|^reason'
#> reason: NO_AVAILABLE_WORKER
touch ~/gate/open; job 'ls /new'
#> /new

set_root 'root.prepare=["sh", "-c", "echo Unable to locate package; exit 100"]'; fact state; hosts; failed_builds
#> Maintenance
#> # root on 1 host (..): none: root.prepare has failed with 100: Unable to locate package
#> root.prepare has failed with 100: Unable to locate package{}
cat ~/dev/agent-1/workers/*/kept/prepare.log
#> Unable to locate package
set_root 'root.prepare=["sleep", "99"]' root.timeout=1s; fact evidence
#> {}longer than root.timeout{}
set_root 'root.prepare=[]' 'root.show=[]' root.timeout=1m; fact state; failed_builds
#> Available

## reverting a prepare that hangs brings the pool back at once
remuda pool update default --set root.timeout=30m --set 'root.prepare=["sh", "-c", "echo hanging; sleep 999"]' > /dev/null
when 'grep hanging ~/dev/agent-1/workers/*/kept/prepare.log'; set_root 'root.prepare=[]'; job 'echo ran'
#> ran

## a busy host has not tried the new settings yet
remuda run -- sleep 99 &> /dev/null & when_workers busy 1
remuda pool update default --set 'root.prepare=["touch", "/later"]' > /dev/null; hosts
#> # root on 1 host (..): not reported yet
kill $!; wait $!; job 'ls /later'
#> /later
set_root 'root.prepare=[]'; hosts
#> # root on 1 host (..): up to date

## start has run before the job comes, unless roots are made on demand
started() { cat ~/dev/agent-1/workers/default.w-1/leases/*/root/disk/upper/started; }
set_root 'root.start=["sh", "-c", "cat /proc/sys/kernel/random/uuid > /new; mv /new /started"]'
when started; ahead=$(started); job "grep -qx $ahead /started"
#> [exit 0]
job "grep -qx $ahead /started"
#> [exit 1]
set_root root.on_demand=true; left
#> 0
job 'wc -l < /started'
#> 1
left
#> 0

## a start that begins to fail refuses its job, and takes the worker out of use
touch ~/gate/open; set_root "root.show=['$HOME/gate']" "root.start=['cat', '$HOME/gate/open']" cleaning.attempts=1
rm ~/gate/open; remuda run -- echo never
#> {}no root: root.start has failed (exit status: 1): cat: can't open{}
#> [exit 125]
when 'fact state | grep Maintenance'; fact about; fact evidence
#> CLEANING_FAILED root{}
#> root.start has failed{}
set_root 'root.start=[]'; job 'echo back'
#> back
