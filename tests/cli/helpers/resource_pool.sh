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

# start_holder NAME OPTION...: runs a job on db/NAME in the background, and waits for its first write. The job has the same
# name, and its messages go to NAME.log.
start_holder() {
  remuda acquire --pool "db/$1" --job "$1" --wait 1m "${@:2}" -- sh "$HELPERS/resource_pool/holder.sh" 2> "$1.log" &
  when "grep write ~/$1"
}

# history_of NAME: waits for a resource to be reset after its use, and prints what has happened to it since the first write.
history_of() {
  when "sed -n '/write/,\$p' ~/$1 | grep reset"
  sed -n '/write/,$s/ .*//p' ~/"$1" | uniq | xargs
}
