# Functions that check commands, wait for workers and start additional agents.

# The start of a command that runs a job. Unlike a function, it works after `timeout` and can be signaled through $!.
export RUN='remuda run --pool default --wait 30s --'

# quiet COMMAND...: runs a command, and shows its output only if it fails.
quiet() {
  # A subshell would keep the lease that the command acquires.
  local output=~/quiet-$BASHPID
  "$@" &> "$output" || { echo "$* failed: $(< "$output")" && false; }
}

# exits STATUS TEXT COMMAND...: complains unless the command exits with this status and has the text in its stderr,
# which is kept in ~/errors.
exits() {
  "${@:3}" 2> ~/errors
  local status=$?
  [[ $status = "$1" && $(< ~/errors) = *"$2"* ]] || { echo "${*:3} exited with $status: $(< ~/errors)" && false; }
}

# refusal STATUS COMMAND...: prints the first line of the stderr of a command that must exit with this status.
refusal() {
  "${@:2}" 2> ~/errors
  local status=$?
  head -n 1 ~/errors
  [ $status = "$1" ] || echo "the exit status is $status"
}

# configure KEY=VALUE...: changes settings of the default pool.
configure() { remuda pool update default "${@/#/--set=}" > /dev/null; }

# when_workers STATE COUNT: waits until exactly this many workers are in the state.
when_workers() {
  when "(set -o pipefail; count=\$(remuda worker list --state $1 -o jsonl | wc -l) && ((count == $2)))"
}

# dev_pid ROLE ID: prints the process ID of a replica or agent of `remuda dev`.
dev_pid() { jq -e ".children[] | select(.role == \"$1\" and .id == \"$2\").pid" ~/dev/dev.json; }

# agent_settings NAME LINE...: writes ~/NAME.toml for an agent whose state directory is ~/NAME.
agent_settings() {
  printf '%s\n' "endpoints = [\"${REMUDA_ENDPOINTS//,/\", \"}\"]" "state_dir = '$HOME/$1'" "${@:2}" > ~/"$1.toml"
}

# worker POOL NAME LINE...: prints the table for one worker in an agent's settings.
worker() { printf '%s\n' '[[workers]]' "pool = '$1'" "name = '$2'" "${@:3}"; }

declare -A AGENTS

# start_agent NAME: runs an agent with ~/NAME.toml until the case ends. It logs to ~/NAME.log.
start_agent() {
  : > ~/"$1.log"
  env -u REMUDA_ENDPOINTS remuda agent --config ~/"$1.toml" &>> ~/"$1.log" &
  AGENTS[$1]=$!
  trap 'stop_agents "${!AGENTS[@]}"' EXIT
}

# stop_agents NAME...: stops agents, and waits until they have exited.
stop_agents() {
  local name
  for name; do
    kill "${AGENTS[$name]}" 2> /dev/null
    wait "${AGENTS[$name]}"
    unset "AGENTS[$name]"
  done
}

# start_workers COUNT SETTING...: starts one agent with this many workers in the default pool, and waits for them.
start_workers() {
  agent_settings agent 'drain = true' "${@:2}" "$(worker default w "count = $1")"
  start_agent agent
  when_workers available "$1"
}
