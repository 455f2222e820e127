# Tests a `root.start` that uses two seconds of CPU time while ~/gate/costly exists, and fails if ~/gate/broken does.
#: requires has_fresh_roots
#: use roots
#: timeout 240
#: dev --workers 1 --root ~/system
#: use resources

## the root is ready before the job
mkdir -m 755 ~/gate; echo "cd $HOME/gate; if [ -e costly ]; then $BURN; $BURN; fi; ! [ -e broken ]" > ~/gate/start
set_root "root.show=['$HOME/gate']" "root.start=['sh', '$HOME/gate/start']"
when waiting_root; touch ~/gate/costly; job true; when waiting_root; rm ~/gate/costly
job true --job late; used late cpuTime
#> 0

## the job waits for its root
set_root root.on_demand=true; touch ~/gate/costly; job true --job early; used early cpuTime
#> 0

## the root fails to start
touch ~/gate/broken; remuda run --wait 20s --job rootless -- true 2> /dev/null
#> [exit 125]
echo "[$(used rootless cpuTime)]"
#> []
