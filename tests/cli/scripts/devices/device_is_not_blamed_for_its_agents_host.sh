# Tests that limits on the agent's host apply to ordinary workers, but not to lease-only ones.
#: use basics
#: dev --workers 0

## impossible thresholds
quiet remuda pool create lab --set health.disk_free_bytes=1000000000000000000 \
  --set health.memory_available_bytes=1000000000000000000 \
  --set cleaning.baseline.growth_bytes=0 --set cleaning.attempts=1
agent_settings devices 'commands = false' "$(worker lab phone)"; start_agent devices
agent_settings host "$(worker lab host)"; start_agent host
when_workers available 1; when_workers maintenance 1

# The agent's disk fills up during the lease.
quiet remuda acquire --pool lab/phone --lease-file lease.json
head -c 20M /dev/zero > ~/download
quiet remuda return --lease-file lease.json
remuda returns get lab/phone -o json | jq -c '.. | select(.receipt?) | [.result, .receipt.measures]'
#> ["RESULT_ACCEPTED",null]
