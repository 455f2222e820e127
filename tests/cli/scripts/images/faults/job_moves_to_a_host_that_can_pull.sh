# Tests a pool in which one host cannot pull images.
#: use images
#: use python
#: requires has_image_tools
#: requires has_python_tools
#: setup install_python_client
#: timeout 240
#: unshare

# two_hosts SETTINGS: starts the working host of w-1, and that of `broken`, which has these settings and lacks the test CA.
two_hosts() {
  rm -rf ~/servers ~/state ~/second; cluster; hosted_registry; push ci:1 base 'random r 2000000; file v pulled'
  printf 'endpoints = ["%s"]\nstate_dir = "%s"\nlisten = "127.0.0.1:%s"\ndrain = true\n%s\n' \
    "$REMUDA_ENDPOINTS" ~/second $((FIRST_PORT + 1)) "$1" > ~/second.toml
  printf '[[workers]]\npool = "default"\nname = "broken"\nlabels = { host = "second" }\n' >> ~/second.toml
  SSL_CERT_FILE=~/servers/token.pem remuda agent --config ~/second.toml 2> ~/second.log & SERVERS+=($!)
  export WORKER_COUNT=2
}

# moves COMMAND...: starts a job while only the broken host is free, and frees the other once the job waits for it.
moves() {
  all_free; remuda acquire --pool default/w-1 --lease-file ~/blocker.json &> /dev/null
  "$@" 2> ~/error & local client=$!
  when "remuda jobs -o json | grep STATE_WAITING || ! kill -0 $client"
  remuda return --lease-file ~/blocker.json &> /dev/null
  wait $client
}

## with each client
two_hosts ''; image=$HOSTED/ci:1
moves remuda run -n --wait 1m --image $image -- cat /v; grep -o 'moving the job.*' ~/error
#> pulled
#> moving the job from {}broken to another host
moves remuda acquire --wait 1m --image $image -- remuda exec -n -- cat /v
#> pulled
moves python -c "import remuda
with remuda.connect().lease('default', wait=60, image='$image') as worker: worker.run(['cat', '/v'])"
#> pulled

# A job fails with the reason if no other host is left, or if none could do better.
all_free; refused $HOSTED/ci:1 --selector host=second
#> 125 IMAGE_PULL_FAILED
all_free; refused $OPEN/ci:missing; grep -c moving ~/error; all_free
#> 125 IMAGE_NOT_FOUND
#> 0
refused localhost:5009/ci:1; grep -c moving ~/error; all_free
#> 125 IMAGE_PULL_FAILED
#> 1

## an image that is too large for one host, in a pool with unique job ids
two_hosts 'image_bytes = 1048576'; remuda pool update default --set lease.unique_job_ids=true > /dev/null
moves remuda run -n --job once --wait 1m --image $OPEN/ci:1 -- cat /v; all_free
#> pulled
