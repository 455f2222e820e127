# Tests when a job may use a cached image although its registry is unavailable.
#: use images
#: requires has_image_tools
#: timeout 240
#: unshare

## three kinds of outage
cluster; for version in one two; do push ci:1 base "file v $version"; in_image $FAULTY/ci:1 'cat /v'; done
#> one
#> two
for outage in 503 429 silent; do fault $outage; in_image $FAULTY/ci:1 'cat /v' | sed 's/;.*//'; done
#> warning: the registry is failing (HTTP 503)
#> two
#> warning: the registry's rate limit is exceeded (HTTP 429)
#> two
#> warning: the registry did not respond within 5 seconds
#> two

# The last response is not used once the tag is known to have moved.
push ci:2 base 'file v old'; fault; in_image $FAULTY/ci:2 'cat /v'
#> old
push ci:2 base 'file v new'; fault no-get; refused $FAULTY/ci:2
#> 125 IMAGE_PULL_FAILED
fault 503; refused $FAULTY/ci:2
#> 125 IMAGE_PULL_FAILED

# Nor is it used for another login, or after a refusal.
fault 503; login $FAULTY; refused $FAULTY/ci:1 --registry-auth
#> 125 IMAGE_PULL_FAILED
fault 401; refused $FAULTY/ci:1
#> 125 IMAGE_ACCESS_DENIED
fault 503; refused $FAULTY/ci:1
#> 125 IMAGE_PULL_FAILED
