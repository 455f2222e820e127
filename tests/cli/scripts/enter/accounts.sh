# Tests that entering a job needs the permission to return it, or its lease file.
#: use basics
#: use enter
#: dev --workers 1 --secure

export REMUDA_CACERT=~/dev/certs/ca.pem REMUDA_TOKEN_FILE=~/dev/admin.token

## only the job's team, an operator or the lease file gets in
quiet remuda account create ours --role client --out ours.token
quiet remuda account create colleague --role client --team ours --out colleague.token
quiet remuda account create theirs --role client --out theirs.token
quiet remuda account create viewer --role viewer --team ours --out viewer.token
REMUDA_TOKEN_FILE=ours.token lease build
exits 125 'team ours' remuda enter --token-file theirs.token default/w-1 --job build -- true
exits 125 'role' remuda enter --token-file viewer.token default/w-1 --job build -- true
exits 125 'token' env -u REMUDA_TOKEN_FILE remuda enter default/w-1 --job build -- true
remuda enter --token-file colleague.token default/w-1 --job build --keep -- echo colleague
remuda enter default/w-1 --job build --keep -- echo admin
env -u REMUDA_TOKEN_FILE remuda enter --lease-file build.lease -- echo holder
#> colleague
#> admin
#> holder

## the lease file of an earlier job with the same name does not
lease again; cp again.lease old.lease; quiet remuda return --lease-file again.lease; lease again
exits 125 'another lease' remuda enter --lease-file old.lease -- true
exits 125 'token' env -u REMUDA_TOKEN_FILE remuda enter --lease-file old.lease -- true
#> [exit 0]
