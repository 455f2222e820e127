# Tests declarations that arrive after the worker was returned, and that resetting free workers revokes none.
#: use basics
#: use resource_pool
#: dev --workers 0
#: setup create_resource_pool db

resource_settings db/a db/b; start_agent agent; when 'grep "session opened" ~/agent.log'; when_workers available 2
finish_job() { quiet remuda acquire --pool db/a --wait 1m --job "$1" --lease-file lease; quiet remuda return --lease-file lease; }

## the worker is already free
finish_job first; quiet remuda return db/a --job first --outcome broken --work-stopped; when_workers maintenance 1
: > ~/a; : > ~/b; remuda worker resume --pool db --selector os=linux --free > /dev/null; when 'grep reset ~/b'; cat ~/a
#> remuda: skipped the workers that are not free: db/a (Maintenance)
remuda worker resume db/a > /dev/null; when_workers available 2
#> remuda: removed from db/a: declared broken by job first
quiet remuda return db/a --job first --outcome broken; remuda worker get db/a -o json | jq -r .worker.state
#> STATE_AVAILABLE

## the next job has the worker, and the one before has ended too long ago
finish_job old; finish_job recent; quiet remuda acquire --pool db/a --job next --lease-file next
exits 4 'the declaration was not recorded' remuda return db/a --job old --outcome broken
typed 'remuda return db/a --job recent --outcome broken'
#> remuda: the worker of recent had already been returned
#> db/a is declared broken, and gets no further job.
quiet remuda return --lease-file next; remuda worker get db/a -o json | jq -r .worker.maintenance.reason
#> DECLARED_BROKEN
