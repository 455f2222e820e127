# Tests that the chaos run for managed hosts finds no violation.
#: dev --secure --workers 0 --replicas 3
#: use managed_hosts
#: timeout 240

## chaos
# shellcheck source=/dev/null
source "$REPOSITORY/tests/cli/managed_hosts/chaos.sh"
#> [exit 0]
