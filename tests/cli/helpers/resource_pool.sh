# Pools whose lease-only workers stand for files. Holders append lines to a file, and so does the hook that resets it.
# These functions need basics.sh.

# create_resource_pool NAME OPTION...: holders get longer to stop than a case may take, so a cleaning that starts after
# a stop was started by a return.
create_resource_pool() {
  remuda pool create "$@" --set lease.stop_grace=3m \
    --set 'cleaning.hooks.clean.command=["sh", "-c", "echo reset $REMUDA_LEASE >> $REMUDA_ANNOTATION_FILE"]'
}

# resource_settings POOL/NAME...: writes ~/agent.toml with these workers, each of which stands for the file ~/NAME.
resource_settings() {
  local name
  agent_settings agent 'commands = false'
  for name; do worker "${name%/*}" "${name#*/}" "annotations.file = '$HOME/${name#*/}'"; done >> ~/agent.toml
}
