# Tests responses of 80 plans with a quarter of a megabyte each, which together exceed the clients' limit of 16 MiB.
#: timeout 180
#: use basics
#: dev --workers 0
comment=$(printf 'long %.0s' {1..800}); arguments=$(for _ in {1..60}; do echo "'# $comment',"; done)
create_pools() {
  printf "[[pool]]\nname = '%s'\ncleaning.hooks.clean.command = ['/bin/true', $arguments]\n" "$@" > pools.toml
  quiet remuda pool apply -f pools.toml
}

## half of the pools, because `pool apply` limits the size of its file
create_pools p-{1..40}
#> [exit 0]

## a list of all pools
create_pools p-{41..80}; remuda pool list > pools && grep -oE '\bp-[0-9]+' pools | sort -u | wc -l
#> 80

#: setup agent_settings agent "$(worker p-1 long 'count = 80')"
#: agent agent.toml
## an agent receives the plans of all its workers at once
when_workers available 80
#> [exit 0]
