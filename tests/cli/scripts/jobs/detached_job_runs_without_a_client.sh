# Tests `remuda run --detach`, and getting such a job's output and results later.
#: dev --workers 1

## for longer than its lease lasts without a renewal
echo 'sleep 3; mkdir out; echo 7 > out/report; echo done; exit 3' > soak.sh; mkdir below
typed 'remuda run . --detach --job soak --ttl 2s --fetch out -- sh soak.sh'
#> default/w-1: soak, {}
#> default/w-1: follow it with `remuda logs -f soak`, and get its files with `remuda fetch soak`
#> soak
when 'remuda jobs soak | grep failed'; remuda logs -f soak
#> done
#> [exit 3]
cd below; remuda fetch soak
#> remuda: the files go to /{}/shop; --to chooses another directory
#> out/report
cat ../out/report
#> 7
remuda jobs soak | grep results
#>   results  remuda fetch soak

## followed from its start to its end (docker/for-linux#575, moby/moby#36626)
remuda logs -f $(remuda run -d -- sh -c 'for i in 1 2 3; do echo line $i; sleep 0.2; done')
#> line 1
#> line 2
#> line 3

## a missing program (neuro-inc/apolo-cli#1059)
remuda run -d --job typo -- nosuch
#> typo
#> remuda: the job could not be started: NOT_FOUND{}
#> [exit 127]
remuda logs -f typo
#> remuda: the job could not be started: NOT_FOUND{}
#> [exit 127]

## a missing interpreter
echo '#!/opt/missing/perl' > tool; chmod +x tool; remuda run . -- ./tool
#> remuda: {}NOT_FOUND: ./tool needs the interpreter /opt/missing/perl, which does not exist on the worker
#> [exit 127]
remuda acquire --wait 20s -- sh -c 'remuda cp tool :; remuda exec -- ./tool'
#> remuda: {}NOT_FOUND: ./tool needs the interpreter /opt/missing/perl, which does not exist on the worker
#> [exit 127]

## `fetch` waits for the end, and replaces nothing that was changed here meanwhile
remuda run . -d --job late --fetch README --fetch nosuch -- \
  sh -c 'until [ -e go ]; do sleep 0.05; done; echo job > README'
#> late
sleep 0.1; echo mine > README; remuda fetch late &> out &
remuda exec late -- touch go 2> /dev/null; wait $! && cat README README.late
#> mine
#> job
grep -c nosuch out
#> 1

## a job that is stopped keeps what it saves at SIGTERM
remuda run -d --job saves --fetch state -- sh -c 'trap "echo saved > state; exit" TERM; echo up; sleep 600 & wait'
#> saves
when 'remuda logs saves | grep up'; remuda stop saves > /dev/null & remuda fetch saves; wait
#> state
cat state
#> saved

## so does a process that the job left in the background
remuda run -d --job leaves --fetch state -- sh -c '(trap "echo saved > state; exit" TERM; touch up; sleep 600 & wait) &
  until [ -e up ]; do sleep 0.05; done'
#> leaves
remuda fetch leaves
#> state
cat state
#> saved

## nothing to fetch
remuda fetch $(remuda run -d -- true)
#> error: true-{} has left no results: {}
#> [exit 3]

## the job's secret is deleted when the lease ends
remuda logs -f $(remuda run -d -- true); when 'remuda worker list | grep Available'
when '! find ~/dev -name detached.json | grep .'
#> [exit 0]
