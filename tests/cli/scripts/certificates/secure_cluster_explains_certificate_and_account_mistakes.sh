# Tests that a secure cluster keeps serving, and explains the problem, after mistakes with certificates and accounts.
#: use basics
#: dev --secure --workers 1
#: env REMUDA_CACERT=~/dev/certs/ca.pem REMUDA_TOKEN_FILE=~/dev/admin.token
cd ~/dev/certs

# watch_status CONDITION OPTION...: repeats `cluster status`, which must always succeed, until the condition holds.
watch_status() { until remuda cluster status "${@:2}" > shown || return; eval "$1" < shown; do sleep 0.2; done; }

## a new certificate without its key is reported as rejected
quiet remuda cert replica localhost --dir .
cp localhost.pem replica.pem; quiet watch_status 'grep "replica.key: it is not the key of"'
cp localhost.key replica.key; quiet watch_status '! grep CERTIFICATE_EXPIRES'
#> [exit 0]

## a certificate from another CA is not served
install_from() { cp $1/localhost.pem replica.pem; cp $1/localhost.key replica.key; }
quiet remuda cert ca --dir ~/other; quiet remuda cert replica localhost --dir ~/other
install_from ~/other; quiet watch_status 'grep "replica.pem: its certificate is not signed"' --check
install_from .; quiet watch_status '! grep CERTIFICATE_EXPIRES' --check
#> [exit 0]

## an admin cannot lock everybody out
exits 4 OWN_ACCOUNT remuda account remove admin; quiet remuda account whoami
# Pools may be listed with spaces after the commas, and an account may be named as `account list` shows it.
quiet remuda account create bob --role client --pools 'ci, gpu-*' --out ~/bob.token
quiet remuda account remove accounts/bob
#> [exit 0]

#: requires type curl
## plain HTTP to a TLS port gets an explanation
for options in '' '-d x' '-X PUT'; do curl -s --noproxy '*' $options http://$REMUDA_ENDPOINTS; done
#> {}this port takes TLS only{}
#> {}this port takes TLS only{}
#> {}this port takes TLS only{}
