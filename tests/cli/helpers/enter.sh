# Functions for the tests of `remuda enter`. They need those of `basics`.

# use_directory: gives the default pool's workers their directories below `work`, and waits until they have them.
use_directory() {
  mkdir -p work
  configure "cleaning.folders=['$PWD/work/{worker}']"
  when_workers cleaning 0
}

# lease JOB: acquires a worker, and keeps the lease in JOB.lease.
lease() { quiet remuda acquire --job "$1" --ttl "${TTL:-60s}" --wait 30s --lease-file "$1.lease"; }

# result JOB: prints the state of a job that has ended, and its exit status.
result() {
  local filter="select(.jobId == \"$1\" and .endedAt) | \"\\(.state) \\(.exitCode // \"-\")\""
  until remuda jobs -o jsonl | jq -r "$filter" | grep .; do sleep 0.05; done
}

# as_user COMMAND...: runs a command as user 4321, with the groups 77, 78 and 79.
as_user() { setpriv --reuid 4321 --regid 77 --groups 78,79 "$@"; }

# share_executables: lets other users run `remuda`, and enter the current directory.
share_executables() {
  mkdir -p ~/public
  cp -u "$(realpath ~/bin/remuda)"{,-supervisor} ~/public
  chmod a+rx ~ ~/public .. .
  PATH=~/public:$PATH
}
