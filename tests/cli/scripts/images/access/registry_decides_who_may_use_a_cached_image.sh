# Tests that a private image needs a login even if the host already has its layers.
#: use images
#: requires has_image_tools
#: timeout 240
#: unshare

## registries with tokens and with passwords
cluster; hosted_registry; basic_registry
push --index s390x,host public:1 base 'file v public'; push private/ci:1 base 'file v private'; digest=$(cat ~/digest)
in_image $HOSTED/public:1 'cat /v'; grep -q '^GET /docker/registry/v2/blobs/' ~/servers/requests
#> public
refused $HOSTED/private/ci:1; grep -q -- --registry-auth ~/error
#> 125 IMAGE_ACCESS_DENIED
refused $HOSTED/private/ci:1 --registry-auth; grep -q 'docker login 127.0.0.1:5001`' ~/error
#> 125

try_logins() {
  login $1; in_image $1/private/ci:1 'cat /v; env | grep secret' --registry-auth
  in_image $1/private/ci@$digest 'cat /v' --registry-auth
  refused $1/private/ci:1; refused $1/private/ci@$digest
  login $1 ann:wrong; refused $1/private/ci@$digest --registry-auth
}
try_logins $HOSTED | uniq -c
#>       2 private
#>       3 125 IMAGE_ACCESS_DENIED
try_logins $BASIC | uniq -c
#>       2 private
#>       3 125 IMAGE_ACCESS_DENIED

# A public manifest lists the private layer.
push thief:1 base 'file v private'
rm -r ~/servers/storage/docker/registry/v2/repositories/thief/_layers/sha256/$(layer thief:1 1)
refused $HOSTED/thief:1; grep -q 'does not contain the blob' ~/error
#> 125 IMAGE_INVALID
refused $OPEN/thief:1
#> 125 IMAGE_INVALID

# No file contains the password.
! grep -rlsF -D skip -e ann-secret-1 -e $(printf ann:ann-secret-1 | base64) $STATE ~/dev ~/dev.log ~/agent.log
