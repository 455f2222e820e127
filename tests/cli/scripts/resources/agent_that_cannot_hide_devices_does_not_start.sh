# Tests that `devices` is rejected where other workers could still open them.

## no containment
printf '%s\n' "endpoints = ['127.0.0.1:$FIRST_PORT']" "state_dir = '$HOME/agent'" "containment = 'off'" \
  "workers = [{ pool = 'default', name = 'w-1', devices = ['/dev/full'] }, { pool = 'default', name = 'w-2' }]" > a.toml
remuda agent --config a.toml 2> log || grep -o '`devices` needs an agent that runs as root' log
#> `devices` needs an agent that runs as root
