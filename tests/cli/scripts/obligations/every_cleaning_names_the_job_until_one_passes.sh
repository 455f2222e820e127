# Tests that a hook which deletes a job's directory by its ID gets that ID until it has succeeded.
#: use basics
#: dev --replicas 3 --workers 0
#: timeout 120

## the hook fails three times, the leader is killed and the agent restarts
cat > ~/hook <<END
[ -n "\$REMUDA_JOB" ] || exit 0
echo "\$REMUDA_JOB" >> $HOME/attempts
[ -e $HOME/repaired ] && rm -rf "$HOME/work/\$REMUDA_JOB"
END
quiet remuda pool create db --set "cleaning.hooks.clean.command=['sh', '$HOME/hook']" \
  --set cleaning.backoff=100ms --set maintenance.retry_after=1h --set maintenance.retry_after_max=1h
agent_settings agent 'commands = false' "$(worker db w)"; start_agent agent; when_workers available 1
quiet remuda acquire --pool db --job nightly --lease-file lease; mkdir -p ~/work/nightly
quiet remuda return --lease-file lease --no-wait; when_workers maintenance 1; xargs < ~/attempts
#> nightly nightly nightly

kill -KILL "$(dev_pid replica "$(remuda cluster status -o json | jq -r .leaderId)")"
stop_agents agent; touch ~/repaired; start_agent agent
when 'remuda pool update db --set maintenance.retry_after=1s'
remuda acquire --pool db --wait 1m -- ls -a ~/work 2> /dev/null
#> .
#> ..

## a drain that retires a dirty worker fails
start_agent agent; quiet remuda acquire --pool db --wait 1m --job last --lease-file lease; rm ~/repaired
remuda worker drain --pool db --selector os=linux --then retired > /dev/null 2> drain.log & drain=$!
when 'remuda worker get db/w | grep RETIRED'; quiet remuda return --lease-file lease --no-wait
wait $drain; echo $?; grep error drain.log
#> 10
#> error: these workers have not passed a cleaning since their last job: db/w (job last)
exits 10 'job last' remuda worker drain --pool db --selector os=linux --then retired > /dev/null
#> [exit 0]
