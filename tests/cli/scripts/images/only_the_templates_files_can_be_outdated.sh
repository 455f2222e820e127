# Tests that a pool's settings apply to the next job while its new template fails, or else take the worker out of service.
#: use images
#: requires has_image_tools
#: timeout 240
#: unshare

## a directory and the host's network are withdrawn, and then a host lacks a directory
cluster; push ci:1 base; mkdir -m 755 ~/data; touch ~/data/secret
probe="echo access: \$(ls $HOME/data; ls /started; wget -qO /dev/null 127.0.0.1:5000/v2/ && echo loopback)"
grant() {
  set_root root.from=$HOME/system 'root.prepare=[]' "root.show=['$HOME/data']" root.network=host \
    'root.start=["touch", "/started"]' cleaning.attempts=1 "$@"
}
withdraw() { set_root 'root.show=[]' root.network=own 'root.start=[]' "$@"; job "$probe" 2> /dev/null; }
grant; job "$probe"
#> access: secret /started loopback
withdraw 'root.prepare=["sh", "-c", "echo no such package; exit 100"]'
#> access:
when 'fact root | grep failed'; remuda pool get default > /dev/null
#> warning: root on 1 host ({}): outdated; building the new root failed: root.prepare has failed with 100: no such package {}
kill_agent; agent; job "$probe" 2> /dev/null
#> access:
free; grant; remuda pool get default > /dev/null; withdraw root.image=$OPEN/ci:missing
#> access:

grant; set_root "root.show=['$HOME/absent']"; fact state; fact evidence
#> Maintenance
#> root.show: {}/absent: No such file{}
grant; set_root 'root.start=["false"]' 'root.prepare=["false"]'; fact state; fact evidence
#> Maintenance
#> root.prepare has failed{}; the previous template is unusable: root.start has failed{}

# No job has to fail before an idle worker notices that a directory is gone.
for on_demand in true false; do
  grant root.on_demand=$on_demand; mv ~/data ~/moved; when 'fact state | grep Maintenance'
  mv ~/moved ~/data; remuda worker resume w-1 &> /dev/null; in_image $OPEN/ci:1 "ls $HOME/data"; free
done
#> secret
#> secret
