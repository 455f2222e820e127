# Tests which servers a job can make the agent contact, and what it learns about them.
#: use images
#: requires has_image_tools
#: timeout 240
#: unshare

## a mirror, the allowlist, a layer's URLs, errors, the firewall and TLS
cluster 1 "docker_hub_mirror = '$FAULTY'"; push library/python:3.12 base 'file v mirrored'; push acme/ci:1 base
set_root "root.allowed_images=['docker.io/library', '$FAULTY/acme']"
login https://index.docker.io/v1/; in_image python:3.12 'cat /v' --registry-auth
#> mirrored
grep Authorization ~/servers/requests
#> [exit 1]

# The error's hint is a command that extends the allowlist.
push acme-x/ci:1 base; refused $FAULTY/acme-x/ci:1
#> 125 IMAGE_NOT_ALLOWED
grep acme-x ~/servers/requests
#> [exit 1]
eval "$(grep 'remuda pool update' ~/error)" > /dev/null; in_image $FAULTY/acme-x/ci:1 'echo allowed'
#> allowed
in_image $FAULTY/acme/ci:1 'echo still'
#> still

push --url http://$FAULTY/internal acme/urls:1 'file v x'
rm -r ~/servers/storage/docker/registry/v2/repositories/acme/urls/_layers/sha256/$(layer acme/urls:1 0)
refused $FAULTY/acme/urls:1
#> 125 IMAGE_INVALID
grep internal ~/servers/requests
#> [exit 1]

# The body of an error reaches neither the caller nor the log.
for code in 400 403 404 500; do fault $code; refused $FAULTY/acme/other:1; grep secret ~/error ~/agent.log; done; fault
#> 125 IMAGE_PULL_FAILED
#> 125 IMAGE_ACCESS_DENIED
#> 125 IMAGE_NOT_FOUND
#> 125 IMAGE_PULL_FAILED

nft 'add table inet t; add chain inet t out { type filter hook output priority 0; }
  add rule inet t out meta skuid >= 2147483648 tcp dport 5003 reject with tcp reset'
refused $FAULTY/acme/other:1
#> 125 IMAGE_PULL_FAILED

set_root 'root.allowed_images=["*"]'; refused 127.0.0.1:5000/acme/ci:1; grep -q 'does not use TLS' ~/error
#> 125 IMAGE_PULL_FAILED
hosted_registry; cp ~/servers/token.pem $SSL_CERT_FILE; refused $HOSTED/acme/ci:1; grep -q certificate: ~/error
#> 125 IMAGE_PULL_FAILED
