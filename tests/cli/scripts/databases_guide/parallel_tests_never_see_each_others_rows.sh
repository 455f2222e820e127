# Runs a suite with the guide's fixture while jobs are stopped, other holders are cancelled and the leader is killed.
#: use basics
#: use databases_guide
#: use python
#: requires has_postgres && has_python_tools
#: timeout 300
#: setup install_python_client
#: dev --workers 0 --replicas 3
stop_one() {
  remuda stop "$(remuda worker list --pool db -o jsonl | jq -r '.lease.jobId // empty' | head -n 1)" | grep 'is stopped'
}
cancel_one() {
  rm -f writing
  remuda acquire --pool db --wait 2m -- sh -c 'for _ in $(seq 200); do
    psql -q postgresql://$REMUDA_ANNOTATION_SERVER/$REMUDA_ANNOTATION_DB -c "INSERT INTO orders VALUES (0)"
    touch writing; sleep 0.3
  done > /dev/null 2>&1 & wait' &
  when '[ -e writing ]'; kill $!; wait $!
}

## the suite
follow_guide "$(worker db db-3 "annotations = { server = '$SERVER', db = 'shop_3' }")"
guide 8 > conftest.py; cp "$HELPERS/databases_guide/test_shop.py" .; export PGUSER=tester PGPASSWORD=change-me
pytest -n 4 -p no:cacheprovider test_shop.py &> pytest.log & suite=$!
when '[ -s seen ]'; when stop_one; when stop_one
kill -KILL $(dev_pid replica $(remuda cluster status -o json | jq -r .leaderId))
when stop_one; cancel_one; cancel_one; wait $suite; grep -o '24 passed' pytest.log
#> 24 passed
sort seen | uniq -c | xargs
#> 72 own
