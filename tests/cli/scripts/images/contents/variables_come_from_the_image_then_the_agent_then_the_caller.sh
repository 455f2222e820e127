# Tests the environment of a job in an image, and that the image's `LD_*` variables affect no program of the host.
#: use images
#: requires has_image_tools
#: timeout 240
#: unshare

## conflicting variables, and an image with only one file
mkdir -p ~/tools/go; cluster 1 "tools = ['$HOME/tools']
  env = { B = 'agent', C = 'agent', PATH = '/host/bin', GOROOT = '$HOME/tools/go' }"
push --env={A,B,C}=image --env PATH=/image/bin:/bin --env HOME=/x --env TMPDIR=/x --env REMUDA_WORKER=x \
  --env LD_DEBUG=libs --env LD_DEBUG_OUTPUT=$HOME/loader ci:1 base
in_image $OPEN/ci:1 'echo $A $B $C $PATH $HOME $TMPDIR $REMUDA_WORKER [$GOROOT]' --env C=caller
#> image agent caller /image/bin:/bin /root /tmp pools/default/workers/w-1 []
remuda acquire --wait 20s --image $OPEN/ci:1 -- remuda cp ~/digest :; compgen -G "$HOME/loader*"
#> [exit 1]
push scratch:1 'busybox app/busybox mode=755'
remuda run --wait 20s --image $OPEN/scratch:1 -- /app/busybox echo scratch 2> /dev/null
#> scratch
