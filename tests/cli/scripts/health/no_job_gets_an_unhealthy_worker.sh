# Breaks each threshold and probe while workers are idle, leased and drained. Every pool has a host slot and a
# lease-only worker.
#: requires is_root
#: unshare
#: use basics
#: timeout 240

KINDS=(slot lease-only)

# start POOL...: starts a cluster whose pools have a small disk for their directories, and a hook that counts its runs.
start() {
  WORKERS=0 dev
  local pool kind
  for pool; do
    mkdir "$pool"; mount -t tmpfs -o size=300m,nr_inodes=500 "$pool" "$pool"; mkdir "$pool/work"
    quiet remuda pool create "$pool" --set "cleaning.folders=['$PWD/$pool/work/{worker}']" --set maintenance.retry_after=1s \
      --set "cleaning.hooks.clean.command=['sh', '-c', 'echo >> $PWD/$pool.hooks']" ${SETTINGS[$pool]:+--set "${SETTINGS[$pool]}"}
  done
  for kind in "${KINDS[@]}"; do
    rm -rf ~/"$kind"
    agent_settings "$kind" "commands = $([ "$kind" = slot ] && echo true || echo false)" "$(for pool; do worker "$pool" "$pool-$kind"; done)"
    start_agent "$kind"
  done
  trap 'stop_agents "${KINDS[@]}"; kill $(jobs -p) 2> /dev/null; wait' EXIT
  when_workers available $((2 * $#))
}

# wait_for POOL STATE_OR_REASON: waits until both workers of the pool are like that.
wait_for() {
  when "remuda worker list --pool $1 -o json | jq -e '[.workers[] | select(.state == \"STATE_$2\" or .maintenance.reason == \"$2\")] | length == 2'"
}

# is_refused POOL REASON: checks that the workers are out for this reason, and that no job gets one.
is_refused() { wait_for "$1" "$2"; ! remuda acquire --pool "$1" &> /dev/null || echo "$1: a job got an unhealthy worker"; }

# during_job POOL BREAK, during_drain POOL BREAK: runs the command while the workers are in that situation.
during_job() {
  local kind
  for kind in "${KINDS[@]}"; do quiet remuda acquire --pool "$1/$1-$kind" --wait 30s --lease-file "$kind.lease"; done
  eval "$2"
  for kind in "${KINDS[@]}"; do remuda return --lease-file "$kind.lease" &> /dev/null; done
}
during_drain() {
  quiet remuda worker drain --pool "$1" --selector os; eval "$2"; quiet remuda worker uncordon --pool "$1" --selector os
}

declare -A SETTINGS
set_threshold() { quiet remuda pool update p --set "health.$1"; }

## thresholds
start p
while IFS='|' read -ru 3 reason break repair; do
  hooks=$(wc -l < p.hooks); eval "$break"; is_refused p "$reason"; eval "$repair"; wait_for p AVAILABLE
  [ "$(wc -l < p.hooks)" = "$hooks" ] || echo "$break: a hook has run on an idle worker"

  for situation in during_job during_drain; do
    $situation p "$break"; is_refused p "$reason"; eval "$repair"; wait_for p AVAILABLE
  done
done 3<< 'END'
DISK_LOW|fallocate -l 60M p/filler|rm p/filler
INODES_LOW|touch p/filler{1..500} 2> /dev/null|rm p/filler*
FILESYSTEM_READ_ONLY|mount -o remount,ro p|mount -o remount,rw p
MEMORY_LOW|set_threshold memory_available_bytes=1000000000000000|set_threshold memory_available_bytes=1
END
#> [exit 0]

## a directory without its parent
start p; rm -r p/work; is_refused p PROBE_FAILED
when "remuda worker get p-slot | grep 'correct cleaning.folders: $PWD/p/work'"; mkdir p/work; wait_for p AVAILABLE
#> [exit 0]

## probes
serve() { python3 -m http.server --bind 127.0.0.1 "$FIRST_PORT" &> /dev/null & server=$!; when ": < /dev/tcp/127.0.0.1/$FIRST_PORT"; touch well; }
fail() { kill $server; wait $server 2> /dev/null; rm well; }
SETTINGS=(
  [exec]="health.probes=[{ name = 'p', exec = { command = ['test', '-e', '$PWD/well'] } }]"
  [tcp]="health.probes=[{ name = 'p', tcp = { port = $FIRST_PORT } }]"
  [http]="health.probes=[{ name = 'p', http = { port = $FIRST_PORT, path = '/' } }]"
)
serve; start "${!SETTINGS[@]}"
hooks=$(cat ./*.hooks | wc -l); fail
for pool in "${!SETTINGS[@]}"; do is_refused "$pool" PROBE_FAILED; done
serve; when_workers available 6; [ "$(cat ./*.hooks | wc -l)" = "$hooks" ] || echo 'a hook has run on an idle worker'

for pool in "${!SETTINGS[@]}"; do
  for situation in during_job during_drain; do
    $situation "$pool" fail; is_refused "$pool" PROBE_FAILED; serve; when_workers available 6
  done
done
#> [exit 0]
