# Tests that a job does not block forever on output that nobody reads.
#: slow the agent waits five and a half minutes for a reader that may come back
#: dev --workers 1
#: timeout 380

## a large output
remuda run --ttl 10m -- sh -c 'echo up; until [ -e go ]; do sleep 0.1; done; head -c 200000000 /dev/zero' > out &
when 'grep up out'; disown; kill -KILL $!; touch $(find ~/dev -path '*/leases/*/work')/go
when 'find ~/dev -path "*/leases/*/exit.json" | grep .'
#> [exit 0]
