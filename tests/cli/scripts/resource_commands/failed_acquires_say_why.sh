# Tests that the command line and the Python client say why no worker was available.
#: use basics
#: use resource_pool
#: use python
#: requires has_python_tools
#: setup install_python_client
#: dev --workers 0
#: setup create_resource_pool db && resource_settings db/db-{1..3}
#: agent agent.toml
#: setup when_workers available 3
call() {
  python -c "import remuda
try: remuda.connect().$1
except remuda.NoAvailableWorker as error: print(error.message); print(error.facts['why'])"
}

## a selector
call 'lease("db", selector="kind=pg", wait=1)'
#> {}: none has kind=pg
#> none has kind=pg

## too many
call 'lease_all(4, "db", wait=1)'
#> {}needs 4 workers at once, but only 3 can match
#> {}

## reserved workers
quiet remuda acquire --pool db --ttl 5m --lease-file lease
quiet remuda acquire --pool db --count 3 --job all --wait 1m -- true &
when 'remuda pool waiting db | grep all'; remuda acquire --pool db --wait 1s 2>&1 | head -n 1
#> error: {}: 2 reserved for a job that needs several, 1 in use
call 'lease("db")'
#> {}: 2 reserved for a job that needs several, 1 in use
#> 2 reserved for a job that needs several, 1 in use
remuda return --lease-file lease > /dev/null; wait
