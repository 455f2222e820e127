# Tests that nothing cleans a worker that is out of service, and that cleaning then undoes only what its job has
# changed.
#: requires is_root
#: unshare
#: use basics

# start SETTING: starts an agent with one worker, whose directory is work/w.
start() {
  WORKERS=0 dev; mkdir -p work/w; chmod 750 work/w; configure "cleaning.folders=['$PWD/work/{worker}']"
  rm -rf ~/agent; agent_settings agent "$1" 'on_stop = "finish"' "$(worker default w 'labels.host = "h"')"; start_agent agent
  trap 'stop_agents agent; kill $(jobs -p); wait' EXIT
  when_workers available 1; quiet remuda acquire --job first
}
show() { stat -c '%a %u' work/w; findmnt -nro SOURCE -R "$PWD/work/w"; grep -c "$PWD/work/w/job " /proc/mounts; ls work/w; }

## a disk that is mounted during a drain survives a restart, the uncordon and the next job
for setting in 'commands = true' 'commands = false'; do (
  mkdir "${setting##* }"; cd "${setting##* }"
  start "$setting"; quiet remuda return; quiet remuda worker drain --host h
  mount -t tmpfs -o mode=770,uid=77 disk work/w; touch work/w/notes
  configure "health.probes=[{ name = 'p', exec = { command = ['true'] } }]"
  stop_agents agent; start_agent agent; when_workers ready 1
  remuda worker resume --host h --free &> /dev/null; ls work/w
  quiet remuda worker uncordon --host h; quiet remuda acquire --wait 30s; quiet remuda return; show
  stop_agents agent; kill $DEV; wait
) done
#> notes
#> 770 77
#> disk
#> 0
#> notes
#> 770 77
#> disk
#> 0

## after a report of damage, the operator's changes stay and the job's are undone
start 'commands = false'; chmod 777 work/w; mkdir work/w/job; mount -t tmpfs job work/w/job
remuda return --outcome broken &> /dev/null; when_workers maintenance 1
chown 77 work/w; mkdir work/w/cache; mount -t tmpfs cache work/w/cache
quiet remuda worker resume w; when_workers available 1; show
#> 750 77
#> 0
#> cache

## a job's changes during a drain are undone
start 'commands = false'; quiet remuda worker drain --host h --no-wait
chmod 777 work/w; mkdir work/w/job; mount -t tmpfs job work/w/job; quiet remuda return
quiet remuda worker uncordon --host h; when_workers available 1; show
#> 750 0
#> 0
