# Tests that a cleaning covers the directories that its lease got, and fails if it cannot vouch for them.
#: use basics
#: use enter
#: dev --workers 1

## a directory that leaves the settings during a job is emptied once more
use_directory; lease outside; mkdir -p work/w-1 other; touch work/w-1/left
configure "cleaning.folders=['$PWD/other/{worker}']"; quiet remuda return --lease-file outside.lease; ls work/w-1
touch work/w-1/reused; lease next; quiet remuda return --lease-file next.lease; ls work/w-1
#> reused

## also if the pool has no directories or file steps left
use_directory; lease entered; remuda enter w-1 --job entered --keep -- touch left
configure 'cleaning.folders=[]' 'cleaning.reset.command=["true"]'; quiet remuda return --lease-file entered.lease; ls work/w-1
#> [exit 0]

## a missing parent fails the cleaning, until the setting is corrected
configure cleaning.attempts=1 "cleaning.folders=['$PWD/wrok/{worker}']"; when_workers maintenance 1
remuda worker get w-1 | grep -q "parent of a directory in cleaning.folders is missing"
use_directory; remuda worker resume w-1 &> /dev/null; when_workers available 1
#> [exit 0]

## another agent's worker cannot empty the same directory, or one that contains it
use_directory; lease running; remuda enter w-1 --job running --keep -- touch mine
for shared in work/w-1 work; do
  pool=${shared//[\/-]/}
  quiet remuda pool create $pool --set cleaning.attempts=1 --set "cleaning.folders=['$PWD/$shared']"
  agent_settings $pool 'commands = false' "$(worker $pool twin)"; start_agent $pool
  when "remuda worker get $pool/twin | grep 'shared with another worker'"; stop_agents $pool
done
remuda enter w-1 --job running -- ls
#> mine
