# Tests removing an account while it is accessing or running a job.
#: use basics
#: use job_permissions
#: dev --secure

## during `logs -f`
account bot --role client --team web; account reader --role client --team web
by bot remuda run -d --job long -- sh -c 'echo before; sleep 600'
#> long
by reader remuda logs -f long > out 2> /dev/null & when 'grep before out'
remuda account remove reader > /dev/null; wait $!
#> [exit 6]
cat out
#> before

## during a shell, whose background processes end while the job continues
has_sleepers() { remuda exec long -- sh -c 'cat /proc/[0-9]*/cmdline' | grep -a 'sleep.77[7]'; }
account guest --role client --team web
(echo 'setsid nohup sleep 777 & (sleep 777 &)'; when '[ -e ended ]') |
  (by guest raw 'remuda shell long; echo status $?' > out; touch ended) &
when has_sleepers; remuda account remove guest > /dev/null; wait
grep -o 'this visit to the job has ended\|status 1..' out
#> this visit to the job has ended
#> status 125
when '! has_sleepers'; remuda jobs long | head -n 1
#> long has run for {}

## an account with jobs is removed only if their fate is decided
account night --role client; by night remuda run -d --wait 30s --job nightly -- sleep 600
#> nightly
by night remuda acquire --pool default --job queued --wait 10m &> /dev/null & when 'remuda jobs | grep queued'
exits 4 ACCOUNT_HAS_JOBS remuda account remove night; quiet by night remuda pool list
remuda account remove night --stop > /dev/null; wait
#> remuda: stopped 2 jobs
remuda jobs nightly | head -n 1
#> nightly was stopped after {}: its account was removed.

## a lease file is worthless once its account is gone
account holder --role client; quiet by holder remuda acquire --pool default --wait 30s --ttl 10m --lease-file lease
quiet remuda account remove holder --stop
when '! remuda exec --lease-file lease -- true'
env -u REMUDA_TOKEN_FILE remuda renew --lease-file lease --ttl 1h &> /dev/null || echo refused
#> refused

## the rotation of a token keeps the jobs, which can still be stopped later
remuda account remove bot --keep-jobs > /dev/null
#> remuda: kept 1 job; --stop still works for this name
remuda exec long -- echo running; remuda account remove bot --stop > /dev/null
#> running
#> remuda: stopped 1 job
remuda account remove bot --stop 2>&1 | grep -E '^(remuda|reason):'
#> reason: ACCOUNT_NOT_FOUND

## the jobs that a rotation has kept end with the team's last account
account old --role client; quiet by old remuda run -d --wait 30s --job inherited -- sleep 600
account new --role client --team old; quiet remuda account remove old --keep-jobs
exits 4 ACCOUNT_HAS_JOBS remuda account remove new; remuda account remove new --stop > /dev/null
#> remuda: stopped 1 job

## a new account does not join a team by its name alone
account designer --role client --team art; exits 2 'there is a team named art' remuda account create art --role client
account art --role client --team art; quiet remuda account remove art
account solo --role client; quiet remuda account remove solo; rm ~/solo.token; account solo --role client
#> [exit 0]

## a removed agent stops its jobs
seconds=$((FIRST_PORT + 700000)); quiet remuda run -d --wait 30s --job hosted -- sleep $seconds
is_running() { grep -qa "^sleep.$seconds" /proc/[0-9]*/cmdline 2> /dev/null; }; when is_running
agent=agents/$(remuda worker list -o json | jq -r '.workers[] | select(.lease.jobId == "hosted").agent')
exits 4 ACCOUNT_HAS_JOBS remuda account remove $agent; exits 2 'for an agent' remuda account remove $agent --keep-jobs
remuda account remove $agent --stop > /dev/null; remuda worker list --state lost -o jsonl | wc -l
#> remuda: stopped 1 job
#> 1
when '! is_running'
