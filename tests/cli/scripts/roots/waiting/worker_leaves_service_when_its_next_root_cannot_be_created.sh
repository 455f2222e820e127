# Tests that a worker is not offered to jobs if its next root is broken.
#: requires has_fresh_roots
#: use roots
#: timeout 240
#: dev --workers 1 --root ~/system

out_of_service() { when 'fact state | grep Maintenance'; fact about; fact evidence; }
resume() { remuda worker resume w-1 &> /dev/null; job 'echo back'; }

## the start command begins to fail
mkdir -m 755 ~/gate; touch ~/gate/open
set_root "root.show=['$HOME/gate']" "root.start=['cat', '$HOME/gate/open']" cleaning.attempts=1
when waiting_root; rm ~/gate/open; job 'echo last'
#> last
out_of_service
#> CLEANING_FAILED root{}
#> root.start has failed{}
touch ~/gate/open; resume
#> back

## it fails for this worker, but not in the test of the template
set_root "root.start=['sh', '-c', '! test -e $HOME/gate/\$(hostname)']"
when waiting_root; touch ~/gate/w-1; job 'echo last'
#> last
out_of_service
#> CLEANING_FAILED root{}
#> root.start has failed{}
rm ~/gate/w-1; resume
#> back

## a directory to show is gone
when waiting_root; remuda acquire -- bash -c 'remuda exec -- echo last; mv ~/gate ~/moved'
#> last
out_of_service
#> CLEANING_FAILED root{}
#> root.show: {}
mv ~/moved ~/gate; resume
#> back
