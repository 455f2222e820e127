# Tests the check of a pool's tag, which an agent makes every five minutes and when it starts.
#: use images
#: requires has_image_tools
#: timeout 240
#: unshare

## each change is reported before any job runs
restart_until() { stop_agent; agent; when "remuda pool get default --toml | grep '^# root on.*$1'"; free; }
report() { fact root | grep -o '; [^;]*: .*'; job 'cat /version'; }
cluster; push ci:1 base 'file version one'; set_root root.image=$FAULTY/ci:1
fault 503; restart_until 'possibly outdated'; report
#> ; its tag could not be checked: the registry is failing (HTTP 503)
#> one
push ci:1 base 'file version two'; fault no-blobs; restart_until 'new root failed'; report
#> ; a new one has failed: root.image: cannot pull localhost:5003/ci:1: the registry is failing (HTTP 503)
#> one
push ci:1 base 'random r 200000; file version two'; fault stall; restart_until 'being built'
fault; when "remuda pool get default --toml | grep 'up to date'"; fact root | grep -c $(cat ~/digest)
#> 1
report
#> two
