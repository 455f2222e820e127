# Functions for the tests of pools that several teams share.

# hold JOB LABEL: acquires a worker.
hold() { remuda acquire --job "$1" --wait 30s --ttl 5m --job-label "$2" &> /dev/null; }

# queue JOB [LABEL]: waits for a worker in the background, and holds it until the file JOB.done exists.
queue() {
  remuda acquire --job "$1" --wait 1m ${2:+--job-label "$2"} -- sh -c "until [ -e $1.done ]; do sleep 0.05; done" &
  when "remuda jobs | grep '^$1 '"
}

when_running() { when "remuda jobs | grep '^$1 *running'"; }

# why JOB: prints the first line of a job's status, without the time.
why() { remuda jobs "$1" | head -n 1 | sed 's/ for a worker of default for [0-9]*s//'; }

# field JOB NAME: prints one field of a job's status.
field() { remuda jobs "$1" | sed -n "s/^  $2  *//p"; }
