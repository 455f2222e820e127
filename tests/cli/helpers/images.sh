# Functions for the image tests, which have only a loopback interface, so that none can reach a public registry.
#
# All registries are Debian's docker-registry, and serve the same storage:
#   $OPEN     without a login          $FAULTY   the same behind a proxy that injects `fault NAME` (images/servers.py)
#   $BASIC    for the user ann only    $HOSTED   with TLS, tokens and redirected blobs, like a hosted registry

# shellcheck source=/dev/null
source "$HELPERS/roots.sh"

OPEN=localhost:5000 HOSTED=127.0.0.1:5001 BASIC=localhost:5002 FAULTY=localhost:5003 SERVERS=()
unset "${!DOCKER_@}" REGISTRY_AUTH_FILE XDG_RUNTIME_DIR {http,https,all}_proxy {HTTP,HTTPS,ALL}_PROXY
export SSL_CERT_FILE=~/servers/ca.pem PYTHONDONTWRITEBYTECODE=1 REMUDA_TEST_PULL_RETRY_MS=1

has_image_tools() { has_fresh_roots && type docker-registry podman skopeo umoci bsdtar python3 openssl curl jq; }

# certificate NAME [OPTION...]: creates NAME.pem and NAME.key in ~/servers.
certificate() {
  openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj "/CN=$1" \
    -keyout ~/servers/"$1.key" -out ~/servers/"$1.pem" "${@:2}" 2> /dev/null
}

# registry NAME ADDRESS [SETTINGS [HTTP_SETTINGS]]: starts a registry.
registry() {
  echo "{version: 0.1, storage: {filesystem: {rootdirectory: storage}}, validation: {disabled: true}, $3
    http: {addr: '$2', $4}}" > ~/servers/"$1.yml"
  (cd ~/servers && exec docker-registry serve "$1.yml" > "$1.log" 2>&1) &
  SERVERS+=($!); when "(: < /dev/tcp/${2/://})"
}
hosted_registry() {
  openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=token -keyout ~/servers/token.key -out ~/servers/token.pem \
    2> /dev/null
  registry hosted $HOSTED "middleware: {storage: [{name: redirect, options: {baseurl: 'https://127.0.0.1:5004'}}]},
    auth: {token: {realm: 'https://127.0.0.1:5004/token', service: test, issuer: test, rootcertbundle: token.pem}}," \
    "tls: {certificate: server.pem, key: server.key}"
}
basic_registry() {
  echo 'ann:$2b$04$C.4RXvwvy0h9gCsx/Mp1zOBvdar7mucjCFbX2A0Gm3TqNDsri8f5G' > ~/servers/htpasswd
  registry basic $BASIC "auth: {htpasswd: {realm: test, path: htpasswd}},"
}

# cluster [WORKERS [AGENT_SETTINGS]]: starts $OPEN, $FAULTY and a cluster whose pool allows every image.
cluster() {
  local worker_settings=()
  WORKER_COUNT=${1:-1}
  for _ in $(seq "$WORKER_COUNT"); do worker_settings+=(''); done
  WORKERS=0 dev --root ~/system; add_agent "$2" "${worker_settings[@]}"

  mkdir ~/servers; touch ~/servers/requests; certificate ca
  certificate server -CA ~/servers/ca.pem -CAkey ~/servers/ca.key \
    -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE
  (cd ~/servers && exec python3 "$HELPERS/../images/servers.py" 2> servers.log) &
  SERVERS+=($!); registry open 127.0.0.1:5000; when '(: < /dev/tcp/127.0.0.1/5003)'; all_free
}
all_free() { when "[ \$(remuda worker list | grep -c Available) = $WORKER_COUNT ]"; }

push() { python3 "$HELPERS/../images/push.py" "$@" > ~/digest; }
copy() { skopeo --insecure-policy copy -q --src-tls-verify=false --dest-tls-verify=false "$@"; }
fault() { rm -f ~/servers/stalled; echo "$1" > ~/servers/fault; }
stalled() { when '[ -e ~/servers/stalled ] && compgen -G "$STATE/workers/*/leases/*/pull/*/layer/files/*"'; }
login() {
  mkdir -p ~/.docker
  echo "{\"auths\": {\"$1\": {\"auth\": \"$(printf %s "${2:-ann:ann-secret-1}" | base64)\"}}}" > ~/.docker/config.json
}

# layer REPOSITORY:TAG NUMBER: prints the hexadecimal digest of an image's layer.
layer() {
  curl -s -H 'Accept: application/vnd.oci.image.manifest.v1+json' "$OPEN/v2/${1%:*}/manifests/${1#*:}" |
    jq -r ".layers[$2].digest[7:]"
}

# in_image IMAGE SCRIPT [FLAG...]: runs a job, without the lines that report a pull.
in_image() { remuda run -n --wait 30s --image "$1" "${@:3}" -- sh -c "$2" 2>&1 | sed '/^remuda: pull/d'; }

# refused IMAGE [FLAG...]: prints the exit status and reason of a job that must not start. Its messages go to ~/error.
refused() {
  remuda run -n --wait 30s --image "$1" "${@:2}" -- echo ran 2> ~/error
  echo "$?$(sed -n 's/^reason://p' ~/error)"
}

# start_stalled_pull TAG [FLAG...]: pushes an image with a new layer, starts a job with it as the process $CLIENT, and
# waits until the pull is in the middle of that layer.
start_stalled_pull() {
  push_new_layer "$1"; fault stall
  remuda run -n --job "$1" --wait 30s "${@:2}" --image "$FAULTY/ci:$1" -- cat /v 2> ~/error &
  export CLIENT=$!; stalled
}
push_new_layer() { push "ci:$1" base "random r$1 2000000; file v $1"; }

out_of_service_events() { remuda events 2> /dev/null | grep -i 'maintenance\|quarantine'; }
layers() { find "$STATE/images/" -mindepth 1 -maxdepth 1 -type d | wc -l; }

# Waits until no file, lock or process of a pull is left.
nothing_left() {
  all_free
  when '[ -z "$(find $STATE/images/*.lock $STATE/workers/*/{aside/*,leases/*/pull} $(groups_of $STATE)/*/pull)" ]'
}

# A script that describes every file outside the directories that a container engine provides.
LISTING='cd /; find bin data $([ -d usr ] && echo usr) | sort | while read -r path; do
  if [ -d "$path" ] && [ ! -L "$path" ]; then more=; else more=" %s %h %Y"; fi
  stat -c "%N %F %a %u:%g$more" "$path"
  if [ -f "$path" ] && [ ! -L "$path" ]; then sha256sum "$path"; fi
done'
private_podman() {
  podman --root ~/podman --runroot ~/podman-run --tmpdir ~/podman-tmp --network-config-dir ~/podman-net \
    --cgroup-manager cgroupfs --events-backend none "$@"
}

# Keeps the files that Podman and Skopeo write outside their own directories in the case's mount namespace.
isolate_podman() { reserve_user_ids; mount -t tmpfs podman /var/lib; mount -t tmpfs podman /dev/shm; }

# same_as_podman IMAGE: compares a job's listing with that of Podman's copy of the image, which it saves in ~/theirs.
same_as_podman() {
  in_image "$1" "$LISTING" > ~/ours
  private_podman pull -q --tls-verify=false "$1" > /dev/null &&
    chroot "$(private_podman image mount "$1")" /bin/sh -c "$LISTING" > ~/theirs
  diff ~/ours ~/theirs && echo "same $(grep -vc '^.\?bin\|  bin' ~/ours)"
}
