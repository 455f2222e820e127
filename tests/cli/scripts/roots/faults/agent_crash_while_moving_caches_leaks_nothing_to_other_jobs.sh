# Tests that only a cache's owner finds it after the agent has crashed while moving it.
#: requires has_fresh_roots
#: use roots
#: timeout 240
#: use root_crashes

## another key, another team, and the owner
as() { job "$3" --job-label job-key=$1 --job-label team=$2; }
count='find / ~ -xdev -name mine 2> /dev/null | sort -u | wc -l'
failpoints=(agent.cache.{after_taken,after_part_taken,after_part_kept,before_kept})
dev_with_failpoints "${failpoints[@]}"; as shop web 'mkdir -p ~/.npm; touch ~/.npm/mine'
for failpoint in "${failpoints[@]}"; do
  dies $failpoint as shop web true; (as blog web "$count"; as shop data "$count"; as shop web "$count") | xargs
done
#> 0 0 1
#> 0 0 1
#> 0 0 1
#> 0 0 1
stop_and_list_leftovers
#> 0 mounts
