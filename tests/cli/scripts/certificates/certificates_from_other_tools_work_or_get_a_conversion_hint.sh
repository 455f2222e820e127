# Tests certificates and keys that other tools wrote, and files that were concatenated, swapped or damaged.
#: requires type openssl ssh-keygen iconv
#: use basics
#: setup remuda cert ca --dir c && remuda cert replica r --dir c && remuda cert ca --dir new
cp -r ~/c ~/new .

# Both checks run commands that change a new copy of a valid pair, x.pem and x.key.
change() { cp c/r.pem x.pem; cp c/r.key x.key; quiet bash -ec "$1"; }
accepts() { change "$1"; quiet remuda cert show x.pem || echo "after $1"; }
rejects() {
  change "$1"
  ! remuda cert show x.pem > /dev/null 2> errors && grep -qF "$2" errors || echo "$1: $(< errors)"
}

## a renewal that loses a name warns
quiet remuda cert replica renewed lb.example --dir c
for _ in 1 2; do remuda cert replica renewed --dir c 2>&1 | sed -n /warning/p; done
#> warning: the replaced certificate was also valid for lb.example, but the new one is not

## usable files
accepts true
accepts "sed -i 's/$/\r/' x.pem x.key"
accepts "sed -i '1s/^/\xef\xbb\xbf/' x.pem x.key"
accepts 'iconv -t UTF-16 c/r.pem > x.pem'
accepts 'openssl x509 -text -in c/r.pem > x.pem'
accepts 'cat c/r.pem c/r.key | tee x.pem > x.key'
# A host name with a trailing dot, as `dig` prints it.
accepts 'remuda cert replica r.example. --dir c
  openssl verify -CAfile c/ca.pem -verify_hostname r.example c/r.example.pem'
# A certificate chain in the wrong order.
accepts 'cat c/ca.pem c/r.pem > x.pem'
# OpenSSL writes an EC parameters block before this kind of key.
accepts 'openssl ecparam -name prime256v1 -genkey -out x.key
  openssl req -x509 -key x.key -subj /CN=r -days 9 -out x.pem'
#> [exit 0]

## unusable files
rejects 'openssl pkcs8 -topk8 -in c/r.key -passout pass:x -out x.key' 'x.key: the key has a passphrase'
rejects 'openssl ec -in c/r.key -aes128 -passout pass:x -out x.key' 'x.key: the key has a passphrase'
rejects 'openssl pkey -in c/r.key -outform der -out x.key' '`openssl pkey -inform der`'
rejects 'openssl x509 -in c/r.pem -outform der -out x.pem' '`openssl x509 -inform der`'
rejects 'openssl pkcs12 -export -in c/r.pem -inkey c/r.key -passout pass: -out x.pem' '`openssl pkcs12 -nodes`'
rejects 'openssl crl2pkcs7 -nocrl -certfile c/r.pem -out x.pem' '`openssl pkcs7 -print_certs -in x.pem'
rejects 'openssl x509 -in c/r.pem -trustout -out x.pem' '`openssl x509 -in x.pem'
rejects 'openssl req -new -key c/r.key -subj /CN=r -out x.pem' \
  'x.pem: it has no certificate, but a section labeled CERTIFICATE REQUEST'
rejects 'openssl genrsa -out x.key 1024' 'key type is not supported'
rejects 'ssh-keygen -q -t ed25519 -N "" -f k; mv k x.key' 'in OpenSSH format'
rejects 'cp c/r.pem x.key' 'x.key: it has no private key, but a section labeled CERTIFICATE'
rejects 'cp c/r.key x.pem' 'x.pem: it has no certificate, but a section labeled PRIVATE KEY'
rejects 'cp new/ca.key x.key' 'x.key: it is not the key of the certificate in x.pem'
rejects 'base64 -w0 c/r.pem > x.pem' '`base64 -d`'
rejects '> x.pem' 'x.pem: it is not in PEM format'
rejects 'sed -i 5d x.pem' 'x.pem: line 1: the PEM section that begins here is damaged'
rejects 'cat c/ca.pem >> x.pem; sed -i \$d x.pem' 'this BEGIN line has no matching END line'
rejects 'cat c/ca.pem >> x.pem; sed -i "0,/^-----END/{/^-----END/d}" x.pem' \
  'x.pem: line 1: this BEGIN line has no matching END line'
#> [exit 0]

## two CAs in one file, where the first has no trailing newline
printf %s "$(cat c/ca.pem)" | cat - new/ca.pem > both.pem; remuda cert show both.pem | grep -c 'Remuda CA'
#> 2

## a CA from OpenSSL works after the suggested conversion
quiet openssl ecparam -name prime256v1 -genkey -noout -out ca.key
quiet openssl req -x509 -key ca.key -subj '/CN=Our CA' -days 99 -out ca.pem
quiet eval "$(remuda cert replica r --dir . 2>&1 | cut -sd '`' -f 2 | head -n 1)"; mv NEW ca.key
quiet exits 0 'expires together with its CA' remuda cert replica r --dir .; quiet remuda cert show r.pem
#> [exit 0]
