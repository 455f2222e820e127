# Tests the ways in which companies commonly set up their registries.
#: use images
#: requires has_image_tools
#: timeout 240
#: unshare

## a mirror with a path and a login, a namespace, no HEAD requests and a self-signed certificate
skopeo_login() { skopeo login --tls-verify=false -u ann -p ann-secret-1 "$@" > /dev/null; }
cluster 1 "docker_hub_mirror = '$BASIC/hub'
  docker_hub_mirror_auth_file = '$HOME/mirror.json'"
basic_registry; push hub/library/python:3.12 base 'file v mirrored'
refused python:3.12; grep -q docker_hub_mirror_auth_file ~/error
#> 125 IMAGE_PULL_FAILED
skopeo_login --authfile ~/mirror.json $BASIC/hub; in_image python:3.12 'cat /v'
#> mirrored
refused $BASIC/hub/library/python:3.12
#> 125 IMAGE_ACCESS_DENIED

# Without XDG_RUNTIME_DIR, Skopeo saves the login in /run.
mount -t tmpfs run /run; skopeo_login $BASIC/team; push team/ci:1 base 'file v team'
in_image $BASIC/team/ci:1 'cat /v' --registry-auth
#> team
refused $BASIC/team2/ci:1 --registry-auth
#> 125

# These images share a layer.
in_image $FAULTY/team/ci:1 true; fault no-head; in_image $FAULTY/hub/library/python:3.12 'cat /v'
#> mirrored

certificate own -addext subjectAltName=IP:127.0.0.1; registry own $HOSTED '' 'tls: {certificate: own.pem, key: own.key}'
refused $HOSTED/team/ci:1; grep -q self-signed ~/error
#> 125 IMAGE_PULL_FAILED
cat ~/servers/own.pem >> $SSL_CERT_FILE; in_image $HOSTED/team/ci:1 'cat /v'
#> team
