# Functions for an agent that keeps 64 KiB of each output stream, and therefore 1 MiB in total.

# up [SETTING...]: starts the agent as the process $AGENT, which stops when the case ends.
up() {
  printf '%s\n' "endpoints = ['$REMUDA_ENDPOINTS']" "state_dir = '$HOME/agent'" "listen = '127.0.0.1:0'" \
    'job_output_bytes = 65536' 'drain = true' "$@" \
    '[[workers]]' "pool = 'default'" "name = 'one'" "labels = { host = 'vm-2' }" > ~/agent.toml
  rm -f ~/agent.log; remuda agent --config ~/agent.toml > ~/agent.log 2>&1 & AGENT=$!
  trap 'kill $AGENT; wait $AGENT' EXIT; when 'grep "session opened" ~/agent.log'
}
down() { kill -9 "$AGENT"; wait "$AGENT" 2> /dev/null; }

# Creates the file `go` in the job's directory, without involving the agent.
go() { for work in ~/agent/workers/*/leases/*/work; do touch "$work/go"; done; }
