# Functions for tests of each worker's share of its host, which pass with and without the cgroup v2 controllers.
# The first three need roots.sh.

# two_workers AGENT ONE TWO: starts a cluster with these extra settings for its agent and for each worker.
two_workers() { WORKERS=0 dev; add_agent "$1" $'labels.n = "1"\n'"$2" $'labels.n = "2"\n'"$3"; free; }

# on NUMBER SCRIPT: runs a job on one of these workers.
on() { job "$2" --selector "n=$1"; }

# in_both FUNCTION: calls the function on a plain pool and then with fresh roots.
in_both() { "$1"; set_root root.from="$HOME/system"; "$1"; }

# A script that uses one second of CPU time in a child process.
BURN='{ sh -c "ulimit -t 1; while :; do :; done"; } 2> /dev/null'

# used JOB FIELD: prints the whole part of a number in a job's usage.
used() { remuda jobs "$1" -o jsonl | head -n 1 | sed -n "s/.*\"$2\":\"\([0-9]*\).*/\1/p"; }

# Runs a job that uses CPU time and then holds 30 MB until that is reported. Prints its usage if it includes both.
measure() {
  local hold='dd if=/dev/zero bs=30M count=1 2> /dev/null | sleep 600'
  remuda run -d --wait 20s --job heavy -- sh -c "$BURN; $BURN; $hold" > /dev/null
  when '[ $(used heavy peakMemoryBytes) -ge 30000000 ]'
  remuda stop heavy > /dev/null; when 'remuda jobs heavy | grep "was clean"'

  (($(used heavy cpuTime) >= 1 && $(used heavy peakMemoryBytes) >= 30000000)) && remuda jobs heavy | grep used | xargs
}
