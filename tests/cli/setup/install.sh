# shellcheck shell=bash
# Follows the installation guide, and checks that the cluster is healthy and secure.
for number in 1 2 3; do machine "replica-$number" "10.0.0.$number"; done
machine host-1 10.0.0.11
# The only agent runs with its default isolation, and ends its jobs when it stops.
echo REMUDA_AGENT__DRAIN=true >/run/environment
follow install

report "voters: $(voters)"
report "workers: $(remuda worker list -o jsonl | wc -l)"
reason() { remuda --endpoints 10.0.0.1:7400 "$@" pool list 2>&1 | sed -n 's/^reason: //p' || true; }
report "plain text: $(reason)"
report "no account: $(reason --ca .config/remuda/ca/prod/ca.pem)"
