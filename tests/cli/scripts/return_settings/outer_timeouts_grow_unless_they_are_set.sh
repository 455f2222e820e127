# Tests that the timeouts of a return make room for a long grace period and a slow probe.
#: use basics
#: dev --workers 0

## default timeouts grow, and explicit ones that are too short are reported
configure lease.stop_grace=30s "health.probes=[{name = 'db', timeout = '30s', tcp = {port = $FIRST_PORT}}]"
remuda pool get default --toml --all | grep -E '^(check_)?timeout|"stop"'
#> timeout = "2m 47s"
#> {}timeout = "37s"{}
#> check_timeout = "1m 32s"
exits 2 'set it to 227s' configure cleaning.timeout=40s "cleaning.hooks.clean={command=['prune'], timeout='1m'}"
configure health.check_timeout=10s
#> warning: pool default: health.check_timeout: 10s is in effect, {} make room for 92s {}
configure cleaning.timeout=50s
#> warning: pool default: lease.stop_grace: 8s is in effect instead of 30s, {}
#> warning: pool default: health.check_timeout: 10s is in effect, {}
