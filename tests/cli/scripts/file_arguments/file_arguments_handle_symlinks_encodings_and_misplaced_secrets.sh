# Tests file arguments that are symlinks, files saved on Windows, or a secret in place of its file name.
#: dev --secure --workers 1
#: env REMUDA_CACERT=~/dev/certs/ca.pem REMUDA_TOKEN_FILE=~/dev/admin.token
token=$(cat ~/dev/admin.token)
# Replaces the access token and PEM lines with SECRET, and drops hints.
redact() { sed "s/$token/SECRET/; s/.*-----.*/SECRET/" | grep -v '^hint\|^reason'; }
lists_pools() { remuda "$@" pool list | grep -q default || echo "failed with $*"; }

## a backup behind a link
echo old > real; ln -s real latest; remuda backup save latest > /dev/null
[ -L latest ] && remuda backup check real | grep -c ^pools
#> 1

## a backup to an open file
# The case uses a stand-in for /dev/stdout, so that a failure cannot destroy the real one.
ln -s /proc/self/fd/1 stdout; remuda backup save stdout 2>&1 > saved | redact; [ -L stdout ]
#> error: stdout is not a regular file; use `-` for standard output

## a backup to a directory
mkdir d; remuda backup save d 2>&1 | redact
#> error: d is not a regular file but a directory: give the path of a file in it

## a backup with the longest name
remuda backup save $(printf 'b%.0s' {1..255}) | grep -c ^size
#> 1

## a lease behind a link
mkdir kept; ln -s kept/lease lease; remuda acquire --job j --wait 30s --lease-file lease > /dev/null
#> lease: lease
ls kept
#> lease
remuda return --lease-file lease > /dev/null; ls kept; [ -L lease ]
#> [exit 0]

## a lease to a pipe
mkfifo pipe; remuda acquire --job j --lease-file pipe 2>&1 | redact; [ -p pipe ]
#> error: pipe is not a regular file; use `-` for standard output

## a lease from an open file
ln -s /proc/self/fd/0 stdin; remuda acquire --job j --wait 30s --lease-file - > lease
remuda return --lease-file stdin < lease 2>&1 | grep -c ^return; [ -L stdin ]
#> 1

## a token behind a link, and to a pipe
ln -s real token; remuda account create ann --role viewer --out token > /dev/null
[ -L token ] && grep -c remuda_ann real
#> 1
timeout -s KILL 30 remuda account create bob --role viewer --out /proc/self/fd/1 2>&1 | redact
#> error: /proc/self/fd/1 is not a regular file; use `-` for standard output

## tokens from Windows, and from `docker run --env-file`
printf '\xef\xbb\xbf%s\r\n' $token > marked; lists_pools --token-file marked
echo $token | iconv -t UTF-16 > wide; lists_pools --token-file wide; lists_pools --token-file - < wide
REMUDA_TOKEN_FILE='' REMUDA_TOKEN="\"$token\"" lists_pools
#> [exit 0]

## pools from PowerShell
printf '[[pool]]\r\nname = "wide"\r\n' | iconv -t UTF-16 > pools.toml; remuda pool apply -f pools.toml > /dev/null
remuda pool list | grep -c ^wide
#> 1

## a token in place of its file
REMUDA_TOKEN_FILE=$token remuda pool list 2>&1 | redact
#> error: expected the path of a token file, but got an access token

## the local socket with a missing or broken CA and token
socket=unix:$HOME/dev/replica-1/admin.sock
for file in /missing README; do REMUDA_CACERT=$file REMUDA_TOKEN_FILE=$file lists_pools --endpoints $socket; done
REMUDA_CACERT=/missing REMUDA_TOKEN_FILE=/missing REMUDA_ENDPOINTS="\"$socket\"" lists_pools
#> [exit 0]

## hints for a CA or token that cannot be read
hints() { for file in /missing README .git; do remuda $1 $file pool list; echo $?; done |& grep -v ^error | sort -u; }
hints --ca
#> 2
#> hint: --ca or REMUDA_CACERT must name {}
#> reason: INVALID_FIELD
hints --token-file
#> 2
#> hint: --token-file or REMUDA_TOKEN_FILE must name {}
#> reason: INVALID_FIELD

## a key in place of its file
cd ~/dev/certs
for key in "$(cat replica.key)" "$(base64 -w0 replica.key)"; do
  REMUDA_SERVER__TLS__KEY=$key remuda server --set data_dir=$OLDPWD/data --set tls.cert=replica.pem \
    --set tls.ca=ca.pem --set cluster=1=127.0.0.1:$((FIRST_PORT + 1)),$FIRST_PORT \
    --set=listen.{client,peer,admin}=127.0.0.1:0 2>&1 | grep -v ' INFO ' | redact
done
#> error: {}expected a file name, but got the content of a certificate or key
#> error: {}expected a file name, but got the content of a certificate or key

## a lease in place of its file
lease=$(remuda acquire --pool default --job j --wait 30s --lease-file -); REMUDA_LEASE=$lease remuda renew 2>&1 | redact
#> error: expected a file name but got the contents of a lease; use `--lease-file -` to read a lease from standard input
remuda return --lease-file - <<< $lease > /dev/null
