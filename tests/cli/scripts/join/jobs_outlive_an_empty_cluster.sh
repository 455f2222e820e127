# Tests that an empty cluster, formed after the loss of all disks, ends no lease before the backup is restored.
#: requires type curl
#: use basics
#: use replicas
#: timeout 120

renewals() {
  curl -s -H "Authorization: Bearer $(< viewer)" "127.0.0.1:$((FIRST_PORT + 2))/metrics" \
    | awk '/^grpc_server_handled_total.*"RenewLeases"/ { sum += $2 } END { print sum + 0 }'
}
# renews_again: waits for three more attempts to renew a lease. At most one of them can be in flight already.
renews_again() { when "[ \$(renewals) -ge $(($(renewals) + 3)) ]"; }

## attached and detached jobs continue
cd; start_cluster; quiet remuda pool update ci --set lease.ttl=10s; start_host 2; agent=$!
job='until [ -e finish ]; do sleep 0.2; done'
remuda run --pool ci --job attached -- sh -c "echo started; $job" &> run.log & run=$!
quiet remuda run --pool ci --job detached -d -- sh -c "$job"
when 'grep started run.log'; quiet remuda backup save backup.tar

# Without the agent, only the attached job's client renews a lease.
{ kill -KILL $agent; wait $agent; } 2> /dev/null
crash_replica 0; rm -r r0/replica r0/replica.history; start_replica 0
when 'as_owner account create viewer --role viewer --out viewer'
# With this time to live, a client gives up after 2.5 seconds if its own cluster denies it access.
renews_again; sleep 3; renews_again

# A restarted agent renews the lease of its detached job at once. The client is paused, so that only the agent counts.
kill -STOP $run
remuda agent --config host/agent.toml --set drain=true &> host.log &
when 'grep "cannot join" host.log'; renews_again; kill -CONT $run

crash_replica 0; rm -r r0/replica/replica
exits 0 'work again' remuda backup restore backup.tar --config r0/server.toml > /dev/null; start_replica 0
for name in attached detached; do
  when "remuda exec -n $name -- touch finish; remuda jobs --all | grep '^$name *succeeded'"
done
wait $run
#> [exit 0]
