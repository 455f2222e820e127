# Tests `remuda return` for a running command's lease-only worker on release 0.3.0, which cannot return workers by job.
#: use basics
#: use resource_pool
#: use previous_release
#: requires find_release bf958dff

## the cleaning waits for the holder
PATH=$(find_release bf958dff):$PATH WORKERS=0 dev
quiet create_resource_pool db; resource_settings db/old; start_agent agent
trap 'stop_agents agent; kill $DEV; wait' EXIT
start_holder old --ttl 9s; remuda return db/old > /dev/null; wait $!; history_of old
#> warning: the job was stopped without an outcome, because the cluster is below feature level 6
#> write stopped reset
