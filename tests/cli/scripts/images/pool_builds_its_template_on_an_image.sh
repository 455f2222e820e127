# Tests `root.image`.
#: use images
#: requires has_image_tools
#: timeout 240
#: unshare

## a private image with prepare and start commands
cluster 1 "registry_auth_file = '$HOME/.docker/config.json'"; basic_registry; login $BASIC
push --env FROM_IMAGE=yes ci:1 base 'file version one'
set_root root.image=$BASIC/ci:1 'root.prepare=["sh", "-c", "echo prepared $FROM_IMAGE > /p"]' \
  'root.start=["touch", "/started"]'
job 'cat /version /p; ls /started; echo $FROM_IMAGE'
#> one
#> prepared yes
#> /started
#> yes
fact root | sed "s/$(cat ~/digest)/DIGEST/"
#> localhost:5002/ci:1@DIGEST as of {}

# A job's own image gets neither those commands nor the host's login.
in_image $OPEN/ci:1 'ls /p /started 2> /dev/null; cat /version'
#> one
refused $BASIC/ci:1
#> 125 IMAGE_ACCESS_DENIED

# The tag moves, and then the pool names a missing image and a directory.
push ci:1 base 'file version two'; stop_agent; agent; when "job 'cat /version' | grep two"
all_free; set_root root.image=$OPEN/ci:2 cleaning.attempts=1; fact state; failed_builds
#> Maintenance
#> root.image: cannot pull localhost:5000/ci:2: the registry has no such image (HTTP 404 MANIFEST_UNKNOWN)
set_root root.from=$HOME/system 'root.prepare=[]'; job 'ls /version 2> /dev/null; id -un'
#> root
