# Tests that a job ends when the cluster refuses its access token, and that the lease's secret still returns the worker.
#: use basics
#: use resource_pool
#: use job_permissions
#: dev --secure --workers 1
#: setup create_resource_pool db && resource_settings db/{stopped,removed,rotated,manual} && account lab --role join
#: setup sed -i "1i join_file = '$HOME/lab.token'\nca = '$REMUDA_CACERT'" agent.toml
#: agent agent.toml

## running jobs
declare -A holders
for name in stopped removed rotated ordinary successor; do account $name --role client --team web; done
for name in stopped removed rotated; do by $name start_holder $name --ttl 24s; holders[$name]=$!; done
by ordinary remuda run --pool default --ttl 24s -- sh -c 'echo up; sleep 60' &> ordinary.log & holders[ordinary]=$!
when 'grep up ordinary.log'; mv ~/successor.token ~/rotated.token
for name in rotated removed ordinary; do quiet remuda account remove $name --keep-jobs; done
remuda account remove stopped --stop > /dev/null
#> remuda: stopped 1 job
for name in stopped removed ordinary; do wait ${holders[$name]}; echo $? $(grep ^error $name.log); done
#> 125 error: the lease of pools/db/workers/stopped ended before the job: TOKEN_UNKNOWN{}
#> 125 error: the lease of pools/db/workers/removed ended before the job: TOKEN_UNKNOWN{}
#> 125 error: the lease of pools/default/workers/w-1 ended before the job: TOKEN_UNKNOWN{}
history_of stopped; history_of removed; for name in removed w-1; do remuda returns get $name -o json | jq -r .ret.cause; done
#> write stopped reset
#> write stopped reset
#> RETURNED
#> RETURNED

# The job whose token file was replaced has noticed nothing.
grep error rotated.log; remuda jobs rotated | head -n 1; kill ${holders[rotated]}; wait
#> rotated has run for {}

## a stored lease can be returned by its holder, but not by another team
account manual --role client; by manual quiet remuda acquire --pool db/manual --job manual --ttl 5m --wait 1m
by rotated exits 6 ROLE_MISSING remuda return db/manual --job manual --work-stopped
quiet remuda account remove manual --keep-jobs; by manual remuda return > /dev/null
#> returned; an access token is needed to see whether the worker is clean
