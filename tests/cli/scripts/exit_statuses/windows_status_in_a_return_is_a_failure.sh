# Tests that both return calls accept an exit status above 255, and never truncate it.
#: use basics
#: dev --workers 4
#: setup remuda pool update default --set 'faults.exit_codes=[{code=5,declares="broken"},{code=255,declares="broken"}]'

lease() { quiet remuda acquire --pool "default/$1" --job "$2" --wait 1m --lease-file lease.json; }
by_job() { lease "$1" "$2"; remuda return "$1" --job "$2" "${@:3}"; rm lease.json; }
with_secret() { lease "$1" "$2"; remuda return --lease-file lease.json "${@:3}"; }
# result WORKER JOB: prints the states of the job and its worker.
result() {
  echo "$(remuda jobs "$2" | awk 'NR == 1 { print $2 }') $(remuda worker get "$1" -o json | jq -r .worker.state)"
}

## the lowest byte is neither success nor a declaration
for call in by_job with_secret; do
  for status in 3221225477 -1073741819 256 4294967295; do
    $call w-1 "$call$status" --exit-code "$status" &> output; result w-1 "$call$status"
  done
done | uniq -c
#> {}8 failed STATE_AVAILABLE
grep above output
#> remuda: status 4294967295 is above 255, so it counts as a failure without a number

## a declaration still counts
by_job w-2 first --exit-code 3221225477 --outcome do_not_reuse &> output; result w-2 first
with_secret w-3 second --exit-code 3221225477 --outcome do_not_reuse &> output; result w-3 second
by_job w-4 third --exit-code 3221225477 --outcome broken &> output; result w-4 third
#> failed STATE_RETIRED
#> failed STATE_RETIRED
#> failed STATE_MAINTENANCE

## a status has 32 bits
exits 2 'must be a whole number' remuda return w-1 --job any --exit-code 4294967296
#> [exit 0]
