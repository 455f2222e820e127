# Tests mistakes in settings that are hard to see.
#: dev --workers 1
#: use basics

## a number in quotes, and a no-break space
agent_settings agent 'job_output_bytes = "1048576"'
exits 2 'without quotes, as 1048576' remuda agent --config ~/agent.toml --check
printf 'name\302\240= "a"\n' > pasted.toml
exits 2 U+00A0 remuda agent --config pasted.toml --check
exits 2 U+00A0 remuda pool apply -f pasted.toml
#> [exit 0]

## eight replicas, unless an earlier release has formed their cluster
check() { remuda server --check --set data_dir=data --set replica_id=1 --set "cluster=$(seq $1 | sed 's/.*/&=127.0.0.1:&/')"; }
quiet check 7; exits 2 'a new cluster can have 7' check 8
mkdir -p data/replica; quiet check 8
#> [exit 0]

## an ignore file whose lines end in carriage returns
touch secret key; printf 'secret\rkey\r' > .remudaignore; remuda run . -- ls
#> README

## an unused pool has no histogram
quiet remuda pool create unused
curl -s "http://$(jq -r '.children[] | select(.role == "replica").endpoints.admin' ~/dev/dev.json)/metrics" |
  grep -o '^remuda_pool_return_seconds_count{[^}]*'
#> remuda_pool_return_seconds_count{pool="default"
