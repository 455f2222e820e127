# Tests that each retry of a hook gets the hook's whole timeout.
#: use basics
#: dev --workers 1

## a hook that hangs once
configure cleaning.attempts=1 cleaning.hooks.clean.{timeout=1s,retries=5} \
  "cleaning.hooks.clean.command=['sh', '-c', 'if mkdir $PWD/tried; then sleep 99; fi']"
remuda run --wait-clean -- true; remuda worker list --state available | grep -c w-1
#> 1
