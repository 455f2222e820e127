# Tests the warnings in a worker's description of its root.
#: requires has_fresh_roots
#: use roots
#: timeout 240
#: unshare

## an old passt, and missing cgroup controllers
printf '#!/bin/sh\nexec %s "$@"\n' $(command -v pasta) > ~/bin/pasta; chmod 755 ~/bin/pasta; dev --root ~/system
for built in 2023-03-09:11 2025-05-03:12 1970-01-02:13; do
  touch -d ${built%:*} ~/bin/pasta; set_root root.timeout=${built#*:}m; fact root | grep -c 'passt is old'
done | xargs
#> 1 0 0
touch -d 2023-03-09 ~/bin/pasta; set_root root.network=host; fact root | grep 'passt is old'
#> [exit 1]
# Either jobs have the memory controller, or the worker says that they do not.
echo $(($(job 'grep -cw memory /sys/fs/cgroup/cgroup.controllers') + $(fact root | grep -c 'no CPU or memory limits')))
#> 1
