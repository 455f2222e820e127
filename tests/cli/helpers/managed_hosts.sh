# Creates a pool and an empty cloud for one case, so load this file after the `dev` directive.
# `managed_hosts/provider` checks each call, and any violation is printed when the case ends.

export REMUDA_CACERT=~/dev/certs/ca.pem REMUDA_TOKEN_FILE=~/dev/admin.token ENDPOINTS=$REMUDA_ENDPOINTS
export POOL=pool-$$ CLOUD=~/cloud-$$
export REMUDA_POOL=$POOL
mkdir -p "$CLOUD"/{booting,created,deleted,hooks,machines}
touch "$CLOUD/violations"
# Even if this shell is killed, the machines stop, because that closes the FIFO.
mkfifo "$CLOUD/power"
exec 9<>"$CLOUD/power"
remuda pool create "$POOL" >/dev/null
remuda account create "$POOL" --role hosts --pools "$POOL" --out "$CLOUD/token" &>/dev/null
declare -A controllers

finish() {
  for name in "${!controllers[@]}"; do kill_controller "$name"; done
  cat "$CLOUD"/machines/*/pid 2>/dev/null | while read -r pid; do kill -KILL -- "-$pid"; done
  rm -f "$CLOUD/power"
  cat "$CLOUD/violations"
}
trap finish EXIT
# A case that times out may be inside a command whose output is discarded.
exec 8>&1
trap 'exec >&8 2>&8; tail -n 15 "$CLOUD"/*.log; timeout 5 remuda hosts list; exit 1' TERM

# Changes settings of the pool, each given as KEY=VALUE.
configure() { remuda pool update "$POOL" "${@/#/--set=}" >/dev/null; }

# start_controller NAME [OPTION..]
start_controller() {
  CONTROLLER=$1 REMUDA_TOKEN_FILE=$CLOUD/token remuda hosts serve --pool "$POOL" --interval 100ms \
    --provider "$HELPERS/managed_hosts/provider" "${@:2}" &>>"$CLOUD/controller-$1.log" 9>&- &
  controllers[$1]=$!
  disown
}

kill_controller() {
  kill -KILL "${controllers[$1]}"
  unset "controllers[$1]"
}

# hook POINT [CODE] makes the provider run CODE at that point of its calls.
hook() { echo "${2:-}" >"$CLOUD/hook" && mv "$CLOUD/hook" "$CLOUD/hooks/$1"; }

# Prints the number of entries in one of the cloud's directories.
count() { find "$CLOUD/$1" -mindepth 1 -maxdepth 1 | wc -l; }

# Prints the result of a jq filter on the pool's hosts.
hosts() { remuda hosts list -o json | jq -r "$1"; }

# Waits until the pool has exactly this many hosts, all of them run, and they are exactly the cloud's machines.
settled() {
  local filter="select(.hosts | length == $1 and all(.state == \"STATE_RUNNING\")) | [.hosts[].name] | sort | tojson"
  local names
  until names=$(hosts "$filter") && [ -n "$names" ] &&
    [ "$names" = "$(cat "$CLOUD"/machines/*/json 2>/dev/null | jq -sc 'map(.name) | sort')" ]; do
    sleep 0.3
  done
}

# Waits until a controller has listed the machines twice more, so that it has acted on at least one listing.
swept() {
  touch "$CLOUD/listings-$1"
  local target=$(($(wc -l <"$CLOUD/listings-$1") + 2))
  until [ "$(wc -l <"$CLOUD/listings-$1")" -ge $target ]; do sleep 0.1; done
}

# Runs shell code as a job, which marks its machine as being in use.
job() {
  remuda run --wait 5m -- sh -c 'touch "$MACHINE/job.$$"; eval "$0"; rm "$MACHINE/job.$$"' "$1" 2>>"$CLOUD/jobs.log" 9>&- ||
    echo "a job failed: $(tail -n 3 "$CLOUD/jobs.log")"
}

# Prints the details of the pool's problems of one kind, or fails if there are none.
need() { remuda needs -o json 2>/dev/null | jq -er ".needs[] | select(.pool == \"pools/$POOL\" and .kind == \"$1\") | .detail // \"\""; }
