# Functions that abort the agent or one of its child processes at a failpoint. They need roots.sh.

# dev_with_failpoints FAILPOINT...: starts a cluster in which `dies` can trigger these failpoints.
dev_with_failpoints() {
  rm -rf ~/gate ~/marks; mkdir ~/gate
  REMUDA_FAILPOINTS=$(IFS=';'; echo "${*/%/=abort}")
  export REMUDA_FAILPOINTS REMUDA_FAILPOINT_GATE=~/gate REMUDA_FAILPOINT_MARKS=~/marks

  dev --root ~/system; set_root cleaning.backoff=10ms faults.worker_jobs=0; CGROUP=$(groups_of)
}

# dies FAILPOINT COMMAND...: aborts the first process that reaches the failpoint while the command runs.
dies() { touch ~/gate/"$1"; "${@:2}" > /dev/null 2>&1 & when "grep $1 ~/marks"; rm ~/gate/"$1"; wait $!; }

# Stops the cluster, lists its cgroup if that still exists, and counts its mounts.
stop_and_list_leftovers() {
  when '! ls -d ~/dev/agent-1/workers/*/aside/*'; kill "$DEV"; wait
  ls "$CGROUP" 2> /dev/null; echo "$(grep -c "$HOME/" /proc/mounts) mounts"
}

# crash_in_phase creation|start|removal ON_DEMAND MAX_LEFT: crashes at each failpoint in one phase of a root's life.
# Prints the failpoint if the next job fails, or if more than MAX_LEFT cgroups and lease directories remain.
crash_in_phase() {
  local failpoints failpoint
  case $1 in
    creation) failpoints=(agent.root.{before_maker,after_{group,layers,network,first},before_record}) ;;
    start) failpoints=(agent.{root.after_folders,start.after_{folder,spawn},supervisor.after_{record,spawn}}) ;;
    removal) failpoints=(agent.{clean.{{before,after}_stop,before_receipt},stop.after_{term,kill},files.after_aside}) ;;
  esac
  dev_with_failpoints "${failpoints[@]}"; set_root root.on_demand="$2" 'root.start=["httpd"]'

  for failpoint in "${failpoints[@]}"; do
    dies "$failpoint" job 'touch /leftover ~/leftover; setsid sleep 999 &' --job-label job-key=k
    job 'ls /leftover ~/leftover 2> /dev/null; pidof sleep; pidof httpd > /dev/null' --job-label job-key=k ||
      echo "$failpoint: $?"
    [ "$(left)" -le "$3" ] || echo "$failpoint: $(left) left"
  done
  stop_and_list_leftovers
}
