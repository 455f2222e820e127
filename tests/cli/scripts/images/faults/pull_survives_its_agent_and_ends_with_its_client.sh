# Tests that a pull leaves nothing behind when a process is killed in the middle of a layer.
#: use images
#: requires has_image_tools
#: timeout 240
#: unshare

## a killed client, an interrupted acquire and a killed agent
cluster; push ci:0 base; in_image $FAULTY/ci:0 true
start_stalled_pull 1 --ttl 8s; remuda exec 1 -- echo ran 2>&1 | grep ^reason
#> reason: ROOT_NOT_READY
kill -9 $CLIENT; wait $CLIENT 2> /dev/null; nothing_left; layers
#> 1
in_image $FAULTY/ci:1 'cat /v'
#> 1

all_free; push_new_layer 2; fault stall; remuda acquire --ttl 1h --image $FAULTY/ci:2 2> /dev/null & CLIENT=$!
replica=$(jq '.children[] | select(.role == "replica") | .pid' ~/dev/dev.json)
stalled; kill -STOP $replica; kill $CLIENT; sleep 1; kill -CONT $replica; wait $CLIENT; nothing_left

start_stalled_pull 3; kill_agent; agent; wait $CLIENT; nothing_left
#> 3
