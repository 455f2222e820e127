# Tests that a pool's settings apply to the next job while its new template fails, or else take the worker out of service.
#: use images
#: requires has_image_tools
#: timeout 240
#: unshare

## a directory and the host's network are withdrawn, and then a host lacks a directory
cluster; push ci:1 base; mkdir -m 755 ~/data; touch ~/data/secret
probe="echo access: \$(ls $HOME/data; ls /started; wget -qO /dev/null 127.0.0.1:5000/v2/ && echo loopback)"
grant() {
  set_root "root.show=['$HOME/data']" root.network=host \
    'root.start=["touch", "/started"]' "$@"
}
cp -a ~/system ~/source; touch ~/source/ok; set_root root.from=$HOME/source 'root.prepare=["ls", "/ok"]' cleaning.attempts=1
grant; job "$probe"
#> access: secret /started loopback
rm ~/source/ok; set_root 'root.show=[]' root.network=own 'root.start=[]'; job "$probe" 2> /dev/null
#> access:
when 'fact root | grep failed'; remuda pool get default > /dev/null
#> warning: root on 1 host ({}): outdated; building the new root failed: root.prepare has failed with 1: {}
kill_agent; agent; job "$probe" 2> /dev/null
#> access:

free; touch ~/source/ok; grant; set_root "root.show=['$HOME/absent']"; fact state; fact evidence
#> Maintenance
#> root.show: {}/absent: No such file{}
grant; rm ~/source/ok; set_root 'root.start=["false"]'; fact state; fact evidence
#> Maintenance
#> root.prepare has failed{}; the previous template is unusable: root.start has failed{}

# No job has to fail before an idle worker notices that a directory is gone.
touch ~/source/ok
for on_demand in true false; do
  grant root.on_demand=$on_demand; mv ~/data ~/moved; when 'fact state | grep Maintenance'
  mv ~/moved ~/data; remuda worker resume w-1 &> /dev/null; in_image $OPEN/ci:1 "ls $HOME/data"; free
done
#> secret
#> secret
