# Tests what a return does about a foreign process that uses the worker's directory.
#: use basics
#: dev --workers 1

# prepare SETTING...: gives the pool a directory and these settings.
prepare() { mkdir -p w-1; configure "cleaning.folders=['$PWD/{worker}']" "$@"; when_workers available 1; }

# start_inside SECONDS: starts a process in the worker's directory.
start_inside() { cd w-1 || return; sleep "$1" & cd ..; when "grep sleep /proc/$!/comm"; }

## by default, the worker waits in Cleaning, and `needs` names the process
prepare; quiet remuda acquire --wait 30s; start_inside 60; touch w-1/kept
quiet remuda return --no-wait; when "remuda needs | grep 'OUTSIDE_PROCESSES.*w-1.*sleep($!)'"
remuda worker get w-1 -o json | jq -r .worker.state; ls w-1
#> STATE_CLEANING
#> kept
kill $!; when_workers available 1; ls w-1; quiet remuda needs
remuda returns get w-1 | grep -c '^REPORTED  *1 '
#> 2

## cleaning waits for a job's process but not for an older one
prepare; start_inside 60; service=$!; sleep 0.2
quiet remuda acquire --wait 30s; (cd w-1 && sleep 2 && touch late) &
when "readlink /proc/$!/cwd | grep w-1"; quiet remuda return; wait $!; ls w-1; kill $service
#> [exit 0]

## it also waits if the job has deleted its directory
prepare; quiet remuda acquire --wait 30s; start_inside 3; rmdir w-1; mkdir w-1
quiet remuda return; ! readlink /proc/$!/cwd
#> [exit 0]

## a return that the cleaning would wait for says so, and succeeds
prepare; quiet remuda acquire --wait 30s
(cd w-1 && remuda return > /dev/null)
#> remuda: default/w-1 is returned, and will be cleaned once remuda({}) has left its directory
quiet remuda acquire --wait 30s
sh -c 'cd w-1; (cd / && exec remuda return > /dev/null); echo $?'
#> {...}
#> remuda: default/w-1 is returned, and will be cleaned once sh({}) has left its directory
#> 0

## a process that stays is not killed, and the worker comes back from Maintenance by itself
prepare cleaning.queue_max=2s maintenance.retry_after=1s
quiet remuda acquire --wait 30s; start_inside 60; touch w-1/kept
remuda return 2> error; echo $?; grep ^reason error; ls w-1
#> 10
#> reason: LEFTOVER_PROCESSES
#> kept
kill $!; when_workers available 1; ls w-1

## a pool can turn the wait off
prepare cleaning.wait_for_processes=false
quiet remuda acquire --wait 30s; start_inside 60
quiet remuda return; kill $!
#> [exit 0]
