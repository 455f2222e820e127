# Tests what a return does about a foreign process that uses the worker's directory.
#: use basics
#: dev --workers 1

# start_inside SECONDS: starts a process in the worker's directory.
start_inside() { cd w-1 || return; sleep "$1" & cd ..; when "grep sleep /proc/$!/comm"; }

## by default, the worker is offered and three commands point to the process
mkdir w-1; configure "cleaning.folders=['$PWD/{worker}']"; quiet remuda acquire --wait 30s
start_inside 60
remuda return > /dev/null
#> warning: default/w-1: processes that Remuda did not start still use cleaning.folders; outside-process=1 [sleep({})]
#> hint: to wait for such processes, run `remuda pool update default --set cleaning.wait_for_processes=true`
remuda returns get w-1 2> warning | grep -c "outside-process=1 .sleep($!)"
#> 1
remuda needs > /dev/null 2>> warning; echo $?; grep -c "sleep($!)" warning
#> 0
#> 2
kill $!

## with the setting, cleaning waits for a job's process but not for an older one
mkdir -p w-1; configure "cleaning.folders=['$PWD/{worker}']" cleaning.wait_for_processes=true lease.stop_grace=20s
start_inside 60; service=$!; sleep 0.2
quiet remuda acquire --wait 30s; (cd w-1 && sleep 1 && touch late) &
when "readlink /proc/$!/cwd | grep w-1"; remuda return > /dev/null; wait $!; ls w-1; kill $service
#> [exit 0]

## it also waits if the job has deleted its directory
mkdir -p w-1; configure "cleaning.folders=['$PWD/{worker}']" cleaning.wait_for_processes=true lease.stop_grace=20s
quiet remuda acquire --wait 30s; start_inside 4; rmdir w-1; mkdir w-1
remuda return > /dev/null; readlink /proc/$!/cwd; remuda returns get w-1 | grep -c "waited-for=1 .sleep($!)"
#> 1

## a process that stays is not killed, and keeps the worker in Maintenance
mkdir -p w-1; configure "cleaning.folders=['$PWD/{worker}']" cleaning.wait_for_processes=true lease.stop_grace=0s cleaning.backoff=0s
quiet remuda acquire --wait 30s; start_inside 60; touch w-1/kept
remuda return 2> error; echo $?; grep -c "sleep($!)" error; grep ^reason error; ls w-1
#> 10
#> 1
#> reason: LEFTOVER_PROCESSES
#> kept
quiet remuda worker resume w-1; when_workers maintenance 1; kill $!; wait
quiet remuda worker resume w-1; when_workers available 1
