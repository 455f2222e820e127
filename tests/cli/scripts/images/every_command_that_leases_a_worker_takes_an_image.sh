# Tests `--image` with each command that has it.
#: use images
#: requires has_image_tools
#: timeout 240
#: unshare

## run, acquire, shell and runners
cluster 2; push ci:1 base 'file version one'; image=$OPEN/ci:1
remuda run --job first --image $image . -- cat /version README 2>&1 | sed "s/$(cat ~/digest)/DIGEST/"
#> remuda: pulling localhost:5000/ci:1 ({})
#> remuda: pulled localhost:5000/ci:1@DIGEST
#> one
#> x
remuda jobs first | grep -o "image .*" | sed "s/  */ /; s/$(cat ~/digest)/DIGEST/"
#> image localhost:5000/ci:1@DIGEST
remuda run --wait 20s --image $OPEN/ci@$(cat ~/digest) -- cat /version
#> one
remuda run --wait 20s --image $image -- git 2>&1 | grep -o '^hint: the image lacks that program'
#> hint: the image lacks that program
remuda run -d --job night --wait 20s --image $image -- cat /version
#> night
remuda logs -f night
#> one

remuda acquire --wait 20s --image $image -- remuda exec -- cat /version
#> one
all_free; remuda acquire --count 2 --image $image > /dev/null 2>&1
for worker in w-1 w-2; do remuda exec $worker -- cat /version; remuda return $worker > /dev/null; done
#> one
#> one
when '[ -e ended ]' | (raw "remuda shell --wait 20s --image $image -- cat /version"; touch ended) | grep -ao 'one\b'
#> one

running_job() { remuda jobs -o json | jq -r '.jobs[] | select(.state == "STATE_RUNNING") | .jobId'; }
all_free; remuda runners command --count 1 --image $image -- sh -c 'cat /version; sleep 999' 2> /dev/null &
when 'job=$(running_job); [ "$job" ] && remuda logs $job | grep one'; kill $!; wait $! || true
