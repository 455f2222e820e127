# Tests that errors are readable in the real grpcurl, both through reflection and with the `.proto` files.
#: requires test -e "$TOOLS/grpcurl/bin/grpcurl"
#: dev --workers 1
call() { "$TOOLS/grpcurl/bin/grpcurl" -plaintext -v "$@" &> response; grep 'not recognized' response; }
shows() { for text; do grep -qF "$text" response || echo "no $text in $(< response)"; done; }

## invalid fields
ln -s "$REPOSITORY/proto" .
for options in '' '-import-path proto -proto remuda/v1/lease.proto -proto google/rpc/error_details.proto'; do
  call $options -d '{"pool":"ci","jobId":"g","secretSha256":"AA=="}' $REMUDA_ENDPOINTS remuda.v1.LeaseService/AcquireWorker
  shows 'Message: invalid fields: pool: "ci" is not ' '; secret_sha256: must ' '"reason": "INVALID_FIELD"' \
    '"fieldViolations"' 'remuda-reason: INVALID_FIELD' 'remuda-outcome: absent'
done
#> [exit 0]

## a missing worker
call -d '{"name":"pools/default/workers/nobody"}' $REMUDA_ENDPOINTS remuda.v1.WorkerService/GetWorker
shows '"resourceName": "pools/default/workers/nobody"' 'remuda-reason: WORKER_NOT_FOUND'
#> [exit 0]

## an agent
agent=$(remuda worker list -o jsonl | jq -r .executionEndpoint)
call -d '{}' ${agent#http://} remuda.agent.v1.ExecutionService/Execute
shows '"reason": "INVALID_FIELD"' 'remuda-reason: INVALID_FIELD'
#> [exit 0]
