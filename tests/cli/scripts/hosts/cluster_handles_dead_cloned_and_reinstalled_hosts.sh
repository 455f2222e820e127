# Tests common events in a host's life, with unique names because the workers of earlier cases are still listed.
#: requires type jq
#: timeout 180
#: use basics
#: use dead_agent
#: dev --no-restart
cd; exec 2>> stderr.log

# start_host NAME POOL WORKER SETTING...
start_host() { agent_settings $1 "${@:4}" "$(worker $2 $3 'labels.made = "by-hand"')"; start_agent $1; }
when_available() { when "remuda worker list | grep '/$1 .*Available'"; }

## a host that dies
skips_dead_worker $RUN printenv REMUDA_WORKER; remuda returns list | grep -q $DEAD_WORKER
#> [exit 0]

## two hosts stop early, so that they are lost by the last case
quiet remuda pool create rack; start_host moved rack moved; start_host reborn rack reborn
when_available moved; when_available reborn
#> [exit 0]

## a pool cannot clean system directories
for directory in /usr/bin /etc/ssh /var/lib/dpkg; do
  exits 2 'system folder' remuda pool create wrong --set "cleaning.folders=['$directory']"
done
remuda pool list > pools && ! grep wrong pools
#> [exit 0]

## a pool's directory may be behind a symlink
mkdir disk; ln -s disk scratch; quiet remuda pool create linked --set "cleaning.folders=['$HOME/scratch/{worker}']"
start_host linked linked by-hand; when_available by-hand
remuda run --pool linked --wait-clean -- \
  sh -ec 'echo x > $REMUDA_FOLDERS/file; ls $REMUDA_FOLDERS; echo $REMUDA_FOLDERS'
#> file
#> {}/disk/by-hand
ls -A disk/by-hand && when_available by-hand

## an agent that is stopped finishes its job
start_host spot default spot 'on_stop = "finish"'; agent=$!; when_available spot
{ when 'grep begun out'; kill $agent; when 'grep "stopping: a signal asked for it" spot.log'; echo whole; } |
  remuda run --pool default/spot --wait 30s -- sh -c 'echo begun; read word; echo $word' > out && cat out
#> begun
#> whole
wait $agent && remuda worker get spot | grep -q Retired
#> [exit 0]

## a cloned agent is refused, and logs why
start_host first default twin; when_available twin; stop_agents first; quiet cp -a first copy
start_agent first; when_available twin; when 'grep "session opened" first.log'; start_host copy default twin
when '[ $(grep -c "another agent is running with this agent.s identity" copy.log) -gt 1 ]'
remuda run --pool default --selector made=by-hand --wait 30s -- sh -c 'sleep 1; echo whole'
#> whole
grep -c 'session opened' first.log copy.log
#> first.log:1
#> copy.log:0

## hosts rejoin after a move or a reinstallation
when '[ $(remuda worker list --pool rack | grep -c Lost) = 2 ]'; mv moved larger; start_host larger rack moved
# Deleting the state directory erases the agent's identity. Only an operator can confirm that the old host is gone.
rm -rf reborn; start_agent reborn; when 'grep "remuda worker release" reborn.log'
quiet remuda worker release reborn --reason reinstalled
when_available moved; remuda run --pool rack/moved --wait 30s -- echo again
#> again
when_available reborn; remuda run --pool rack/reborn --wait 30s -- echo again
#> again
