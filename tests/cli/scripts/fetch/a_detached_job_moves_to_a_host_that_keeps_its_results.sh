# Tests a pool in which one host keeps nothing of ended jobs.
#: dev --workers 1
#: use basics

## the other host is busy at first
agent_settings agent 'drain = true' 'keep_output_seconds = 0' "$(worker default forgetful 'labels = { host = "second" }')"
start_agent agent; when_workers available 2; quiet remuda acquire --pool default/w-1 --lease-file ~/blocker.json
remuda run -d --job moved --wait 1m --fetch out -- touch out 2> ~/errors &
when 'grep moving ~/errors'; quiet remuda return --lease-file ~/blocker.json; wait $!; remuda fetch moved
#> moved
#> out
