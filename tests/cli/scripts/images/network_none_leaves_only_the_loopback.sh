# Tests `--network none` and the pool's setting, with and without an image.
#: use images
#: requires has_image_tools
#: timeout 240
#: unshare

## the host's registry, the job's interfaces and its own server
cluster; push ci:1 base; set_root root.network=host
probe='wget -qO /dev/null 127.0.0.1:5000/v2/ 2> /dev/null && printf reached || printf unreachable
  httpd -h /etc -p 127.0.0.1:1234 -f > /dev/null 2>&1 & printf " %s " "$(ip -o link | cut -d : -f 2 | xargs)"
  until wget -qO- localhost:1234/hostname 2> /dev/null; do sleep 0.05; done'
job "$probe"
#> reached lo w-1
job "$probe" --network none
#> unreachable lo w-1
in_image $OPEN/ci:1 "$probe" --network none
#> unreachable lo w-1

# The pool's network and allowlist apply even while its new template fails.
touch ~/system/ok; set_root 'root.prepare=["ls", "/ok"]'; rm ~/system/ok; set_root root.network=none; fact root
#> {}has failed{}
job "$probe"
#> unreachable lo w-1
in_image $OPEN/ci:1 "$probe"
#> unreachable lo w-1
set_root 'root.allowed_images=["a.io"]'; refused $OPEN/ci:1
#> 125 IMAGE_NOT_ALLOWED
set_root 'root.prepare=[]'; fact root
#> {}no network{}

set_root root.from=; remuda run --network none -- echo ran 2>&1 | grep -v hint
#> error: pool default has no fresh roots, so its jobs cannot choose an image or a network
#> reason: ROOT_UNAVAILABLE
refused $OPEN/ci:1
#> 125 ROOT_UNAVAILABLE
