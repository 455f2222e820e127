# Shell helpers for the image tests, which run in a network namespace that has only a loopback interface.
#
# All registries are Debian's docker-registry, and serve the same storage:
#   $OPEN     without a login          $FAULTY   the same behind a proxy that injects `fault NAME` (see servers.py)
#   $BASIC    for the user ann only    $HOSTED   with TLS, tokens and redirected blobs, like a hosted registry
OPEN=localhost:5000 HOSTED=127.0.0.1:5001 BASIC=localhost:5002 FAULTY=localhost:5003
unset ${!DOCKER_@} REGISTRY_AUTH_FILE XDG_RUNTIME_DIR XDG_CONFIG_HOME {http,https,all}_proxy {HTTP,HTTPS,ALL}_PROXY
export SSL_CERT_FILE=~/servers/ca.pem PYTHONDONTWRITEBYTECODE=1 REMUDA_TEST_PULL_RETRY_MS=1
STATE=~/state SERVERS=()

# registry NAME ADDRESS [SETTINGS [HTTP_SETTINGS]]: starts a registry, and sets REGISTRY to its process ID.
registry() {
    echo "{version: 0.1, storage: {filesystem: {rootdirectory: storage}}, validation: {disabled: true}, $3
        http: {addr: '$2', $4}}" > ~/servers/$1.yml
    (cd ~/servers && exec docker-registry serve $1.yml > $1.log 2>&1) &
    REGISTRY=$!; SERVERS+=($!); when "(: < /dev/tcp/${2/://})"
}
hosted_registry() {
    openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=token -keyout ~/servers/token.key -out ~/servers/token.pem 2> /dev/null
    registry hosted $HOSTED "middleware: {storage: [{name: redirect, options: {baseurl: 'https://127.0.0.1:5004'}}]},
        auth: {token: {realm: 'https://127.0.0.1:5004/token', service: test, issuer: test, rootcertbundle: token.pem}}," \
        "tls: {certificate: server.pem, key: server.key}"
}
basic_registry() {
    echo 'ann:$2b$04$C.4RXvwvy0h9gCsx/Mp1zOBvdar7mucjCFbX2A0Gm3TqNDsri8f5G' > ~/servers/htpasswd
    registry basic $BASIC "auth: {htpasswd: {realm: test, path: htpasswd}},"
}
start_servers() {
    mkdir ~/servers; pushd ~/servers > /dev/null; touch requests
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=ca -keyout ca.key -out ca.pem 2> /dev/null
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=server -CA ca.pem -CAkey ca.key \
        -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE -keyout server.key -out server.pem 2> /dev/null
    python3 "$FIXTURES/servers.py" 2> servers.log &
    SERVERS+=($!); popd > /dev/null
    registry open 127.0.0.1:5000; when '(: < /dev/tcp/127.0.0.1/5003)'
}

# agent: starts the agent with the executable $AGENT_PROGRAM, or else this build's.
agent() { ${AGENT_PROGRAM:-remuda} agent --config ~/agent.toml 2>> ~/agent.log & AGENT=$!; }
kill_agent() { kill -${1:-9} $AGENT; wait $AGENT 2> /dev/null; }
all_free() { when "[ \$(remuda worker list | grep -c Available) = $WORKER_COUNT ]"; }
# cluster [WORKERS [AGENT_SETTINGS]]: starts the servers, and a cluster whose pool allows every image.
cluster() {
    WORKER_COUNT=${1:-1}
    WORKERS=0 dev --root ~/system
    trap 'kill $AGENT; wait $AGENT; kill $DEV ${SERVERS[*]} 2> /dev/null; wait' EXIT
    printf 'endpoints = ["%s"]\nstate_dir = "%s"\nlisten = "127.0.0.1:7501"\ndrain = true\n%s\n' $REMUDA_ENDPOINTS $STATE "$2" > ~/agent.toml
    printf '[[workers]]\npool = "default"\nname = "w-%s"\n' $(seq $WORKER_COUNT) >> ~/agent.toml
    remuda pool update default --set health.disk_free_bytes=10MiB > /dev/null
    agent; start_servers; all_free
}

push() { python3 "$FIXTURES/push.py" "$@" > ~/digest; }
fault() { rm -f ~/servers/stalled; echo "$1" > ~/servers/fault; }
stalled() { when '[ -e ~/servers/stalled ] && compgen -G "$STATE/workers/*/leases/*/pull/*/layer/files/*"'; }
login() { mkdir -p ~/.docker; echo "{\"auths\": {\"$1\": {\"auth\": \"$(printf %s "${2:-ann:ann-secret-1}" | base64)\"}}}" > ~/.docker/config.json; }
# layer REPOSITORY:TAG NUMBER: prints the hexadecimal digest of an image's layer.
layer() {
    curl -s -H 'Accept: application/vnd.oci.image.manifest.v1+json' $OPEN/v2/${1%:*}/manifests/${1#*:} | jq -r ".layers[$2].digest[7:]"
}
# in_image IMAGE SCRIPT [FLAG...]: runs a job, without the lines that report a pull.
in_image() { remuda run -n --wait 30s --image "$1" "${@:3}" -- sh -c "$2" 2>&1 | grep -v '^remuda: pull'; }
# refused IMAGE [FLAG...]: prints the exit status and the reason of a job that must not start. Its messages are in ~/error.
refused() { remuda run -n --wait 30s --image "$1" "${@:2}" -- echo ran 2> ~/error; echo $? $(sed -n 's/^reason: //p' ~/error); }
times_out_of_service() { remuda events 2> /dev/null | grep -ci 'maintenance\|quarantine'; }
layers() { find $STATE/images/ -mindepth 1 -maxdepth 1 -type d | wc -l; }
# Waits until no file, lock or process of a pull is left.
nothing_left() {
    all_free
    when '[ -z "$(find $STATE/images/*.lock $STATE/workers/*/aside/* $STATE/workers/*/leases/*/pull $(groups_of $STATE)/*/pull)" ]'
}
