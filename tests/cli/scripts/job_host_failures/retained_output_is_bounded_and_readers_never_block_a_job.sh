# Tests jobs that produce far more output and results than their host retains.
#: use job_host_failures
#: dev --workers 0

## a reader that has stopped (hpcloud/tail#127)
up; remuda run --job loud -- sh -c 'echo begun; until [ -e go ]; do sleep 0.05; done; seq 5000000' > all & holder=$!
when 'grep begun all'; remuda logs -f loud > output 2> notes & reader=$!; when 'grep begun output'
kill -STOP $reader; go; wait $holder; wc -l < all
#> 5000001
kill -CONT $reader; wait $reader; echo $?; tail -n 1 output
#> 125
#> 5000000
sort -u notes | tail -n 1
#> remuda: {} are left out here: the host keeps only the end of the output
remuda logs loud &> /dev/null; echo $?; remuda logs -f --tail 1 loud
#> 125
#> 5000000

## the end of the output is missing, as after a full disk
up; remuda run --wait-clean --job cut -- seq 5000 > /dev/null; rm ~/agent/jobs/*/out.*016384
remuda logs cut > /dev/null
#> remuda: the host could not store the last {} of the output
#> [exit 125]

## failed jobs stay for longer, and a detached one until it is read
up; noisy='head -c 60000 /dev/urandom'; remuda run -d --job unread -- sh -c "$noisy"
#> unread
remuda run --job red -- sh -c "$noisy; false" > /dev/null 2>&1
for n in {1..24}; do remuda run --wait-clean --job green-$n -- sh -c "$noisy" > /dev/null 2>&1; done
when '! remuda logs green-1'; when '[ $(du -sk ~/agent/jobs | cut -f 1) -le 1200 ]'
for job in unread red green-24; do remuda logs $job 2> /dev/null | wc -c; done | xargs
#> 60000 60000 60000

## unread jobs count against the bound
up
for n in 1 2 3; do
  remuda run -d --wait 20s --job unread-$n --fetch data -- sh -c 'head -c 400000 /dev/urandom > data' > /dev/null
done
when 'remuda jobs unread-3 | grep "was clean"'; when '[ $(du -sk ~/agent/jobs | cut -f 1) -le 1100 ]'
for n in 1 2 3; do remuda fetch unread-$n 2>&1 | grep -o '^data\|OUTPUT_NOT_KEPT'; rm -f data; done | xargs
#> OUTPUT_NOT_KEPT data data

## the results that fit are kept, smallest first and measured after compression
up; remuda run -d --fetch core --fetch out -- sh -c 'head -c 4000000 /dev/urandom > core; mkdir out
  echo ok > out/report; yes | head -c 5000000 > out/log' > /dev/null
remuda fetch
#> error: core: 4000000 bytes, left out, because {}
#> [exit 1]
wc -c < out/log
#> 5000000
ls -m
#> README, out

## a host that is to keep nothing
up 'keep_output_seconds = 0'; remuda run -d --job quiet -- echo hello
#> warning: the host of {} does not keep the output of finished jobs; only the exit status will be available
#> quiet
when 'remuda jobs quiet | grep "was clean"'; remuda logs quiet 2>&1 | head -n 1
#> error: this host keeps no output of ended jobs{}
when '[ -z "$(ls ~/agent/jobs)" ]'
remuda run -d --fetch out -- touch out
#> error: the host of {} does not keep the files of finished jobs
#> {...}
#> [exit 125]

## a host whose jobs could read it
up "containment = 'off'"; remuda run --wait-clean -- echo hello
#> hello
remuda logs 2>&1 | head -n 1
#> error: this host keeps no output of ended jobs{}
ls ~/agent/jobs
