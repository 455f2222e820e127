# shellcheck shell=bash
# Runs jobs on hosts that wear out quickly, while two controllers, the leader and the provider are killed and paused. The provider
# records violations, and once the faults stop, the machines must equal the hosts.
RANDOM=${REMUDA_SEED:-1}
configure hosts.max=4 hosts.max_wait=0s hosts.idle_timeout=1s hosts.boot_timeout=15s max_uses=2

# The provider's calls are paused or killed at any of their steps. Every third creation is killed after it has taken effect, and
# the second one stalls until the end, long after its host has been given up.
fault="case \$((RANDOM % 10)) in 0) kill -KILL \$\$ ;; 1 | 2 | 3 | 4) sleep 1.5 ;; esac"
for point in before-list before-delete; do hook $point "$fault"; done
hook before-create "mkdir $CLOUD/first 2>/dev/null || ! mkdir $CLOUD/second 2>/dev/null || wait_for late"
hook after-create "[ \$((\$(wc -l <\"\$CLOUD/sizes\") % 3)) != 0 ] || kill -KILL \$\$"
start_controller 0
start_controller 1

submitters=()
for submitter in 1 2 3; do
  until [ -e "$CLOUD/stop" ]; do job "sleep $submitter"; done 9>&- &
  submitters+=($!)
done

leader_pid() {
  local id
  until id=$(remuda cluster status --check -o json 2>/dev/null | jq -er .leaderId; exit "${PIPESTATUS[0]}"); do sleep 0.1; done
  jq -r --arg id "$id" '.children[] | select(.role == "replica" and .id == $id) | .pid' ~/dev/dev.json
}

pause() {
  kill -STOP "$1"
  sleep "$((1 + RANDOM % 2)).5"
  kill -CONT "$1"
}

# The run continues until every fault has occurred three times and enough hosts have come and gone. If AWAITED_VIOLATION is set,
# it continues until the provider records that text, because a planted bug may cause other violations first.
round=0
while [ $round -lt 12 ] || [ "$(count deleted)" -lt 12 ] || [ -n "${AWAITED_VIOLATION:-}" ]; do
  victim=$((RANDOM % 2))
  case $((round++ % 4)) in
  0) kill_controller $victim && start_controller $victim ;;
  1) pause "${controllers[$victim]:?}" ;;
  2) kill -KILL "$(leader_pid)" ;;
  3) pause "$(leader_pid)" ;;
  esac
  # An operator may drain a host at any time.
  busy=$(hosts 'first(.hosts[] | select(.workers.busy > 0)).name' 2>/dev/null)
  if [ -n "$busy" ] && ((RANDOM % 2)); then remuda hosts drain "$busy" &>/dev/null; fi
  sleep "0.$((RANDOM % 10))"
  # After a violation, the jobs may never finish. The signal reaches only this case's process group.
  if grep -qF "${AWAITED_VIOLATION:-}" "$CLOUD/violations"; then kill -TERM 0; fi
done

for point in before-list before-delete before-create after-create; do hook $point; done
touch "$CLOUD/stop"
wait "${submitters[@]}"
when "[ \$(hosts '.hosts | length') = 0 ]"
created=$(wc -l <"$CLOUD/sizes")
touch "$CLOUD/late"
when "[ \$(wc -l <$CLOUD/sizes) -gt $created ]"
deadline=$((SECONDS + 60))
while [ "$(count machines)" != 0 ]; do
  [ $SECONDS -lt $deadline ] || { echo "the machines differ from the hosts" && exit; }
  sleep 0.1
done
configure hosts.min_idle=2
settled 2
