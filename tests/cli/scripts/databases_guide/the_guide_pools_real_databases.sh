# Runs the commands of the databases guide, in one case because they share a PostgreSQL server.
#: use basics
#: use databases_guide
#: requires has_postgres
#: dev --workers 0
#: timeout 240

## the guide
follow_guide; admin="psql -qAt postgresql://postgres@$SERVER"
grep -c '^```.' "$REPOSITORY/docs/guides/databases.md"
#> 9

# With three leases and two databases, at least one database is reused.
for _ in 1 2 3; do bash -c "$(guide 6)" 2>> leases.log || echo failed; done | xargs
#> 1 1 1
bash -c "$(guide 7)" > names 2>> leases.log && xargs -n 1 < names | sort | xargs
#> shop_1 shop_2

# Holders cannot run commands.
remuda run --pool db -- true 2>&1 | tail -n 1
#> reason: COMMANDS_DISABLED

# Cleaning ends a session that was left open.
quiet remuda acquire --pool db/db-1 --job open --wait 1m; $admin/shop_1 -c 'SELECT pg_sleep(50)' &> /dev/null &
when "$admin -c 'SELECT wait_event FROM pg_stat_activity' | grep PgSleep"; remuda return --job open --work-stopped > /dev/null
#> [exit 0]
wait $!
#> [exit 2]

# Free databases get a changed template.
when_workers available 2; $admin/shop_template -c 'CREATE TABLE v2 ()'; eval "$(guide 9)" > /dev/null
remuda acquire --pool db --wait 1m -- sh -c "$admin/\$REMUDA_ANNOTATION_DB -c 'TABLE v2'"
#> [exit 0]

# The probe keeps a broken database out of the pool.
remuda acquire --pool db/db-1 --wait 1m -- sh -c "$admin/shop_template -c 'DROP TABLE orders'
  remuda return 2>&1 | tail -n 1"
#> reason: PROBE_FAILED
