# Tests that a probe of an idle worker neither runs next to a job nor counts afterwards.
#: use basics
#: timeout 120

## a probe that would fail is killed before the job starts
dev; probe="test ! -e $PWD/hang || { echo \$\$ > $PWD/pid; exec sleep 100; }"
configure "health.probes=[{ name = 'p', timeout = '100s', exec = { command = ['sh', '-c', '$probe'] } }]"
touch hang; when 'test -s pid'; rm hang
$RUN echo job 2> /dev/null; kill -0 "$(< pid)" 2> /dev/null || echo killed
#> job
#> killed
when_workers available 1; remuda returns list --worker w-1 -o jsonl | jq -r .cause | sort
#> JOINED
#> RETURNED
