# Tests that an `https` endpoint without `--ca` is verified against the system's CAs.
#: dev --secure --workers 1
#: setup remuda cert ca --dir other
unset SSL_CERT_FILE SSL_CERT_DIR REMUDA_CACERT
export REMUDA_TOKEN_FILE=~/dev/admin.token REMUDA_ENDPOINTS=https://${REMUDA_ENDPOINTS#https://}

## a trusted CA
SSL_CERT_FILE=~/dev/certs/ca.pem remuda run -- echo hello
#> hello

## a directory that also has keys
SSL_CERT_DIR=~/dev/certs remuda run -- echo hello
#> hello

## another CA
SSL_CERT_FILE=~/other/ca.pem remuda pool list
#> error: {}not signed by a CA that is trusted here{}
#> hint: {}--ca{}
#> reason: TLS_FAILED
#> [exit 7]

## --ca replaces the system's CAs
SSL_CERT_FILE=~/dev/certs/ca.pem remuda pool list --ca ~/other/ca.pem 2>&1 | tail -n 1
#> reason: TLS_FAILED

## no CA at all
SSL_CERT_FILE=missing.pem remuda pool list 2>&1 | head -n 1
#> error: this system has no trusted CAs ({}missing.pem{}): install {}
