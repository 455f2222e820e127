# Tests that a probe waits for its whole period between attempts.
#: use basics
#: dev --workers 1

## a device that needs two seconds
echo "[ \$(date +%s) -ge \$((\$(stat -c %Y $PWD/reset) + 2)) ]" > booted
configure "cleaning.hooks.clean.command=['touch', '$PWD/reset']" \
  "health.probes=[{name = 'up', period = '1s', failure_threshold = 4, exec.command = ['sh', '$PWD/booted']}]"
remuda run --wait-clean -- true; remuda worker list --state available | grep -c w-1
#> 1
