# Tests a root agent without CAP_SYS_ADMIN, as in a default container. Its jobs have their own user but no namespaces.
#: requires is_root && type setpriv && unshare -mn true
#: use basics
#: unshare

# Starts the agent, and waits for its worker.
container_agent() {
  env -u REMUDA_ENDPOINTS setpriv --bounding-set -sys_admin remuda agent --config /mnt/agent.toml 2>> ~/agent.log &
  AGENT=$!; trap 'kill $AGENT; wait $AGENT; kill $DEV; wait' EXIT
  when_workers available 1
}
job() { remuda run --wait 30s --wait-clean -- sh -c "$1"; }

## the user has a name and the job's home directory, and keeps its ID when the agent restarts
mount -t tmpfs -o mode=755 private /mnt
for file in passwd group; do cp /etc/$file /mnt; mount --bind /mnt/$file /etc/$file; done
WORKERS=0 dev --root off
printf '%s\n' "endpoints = ['$REMUDA_ENDPOINTS']" 'state_dir = "/mnt/state"' 'cgroup = "off"' \
  "uids_from = $((1900000000 + (FIRST_PORT / 200 << 16)))" "$(worker default w-1)" > /mnt/agent.toml
check='[ "$(id -un) $(id -gn)" = "$USER $USER" ] && [ "$(getent passwd $USER | cut -d : -f 6)" -ef ~ ] && id -u'
container_agent; first=$(job "$check"); kill $AGENT; wait $AGENT; container_agent
[ "$(job "$check")" = "${first:?}" ] && grep -c :$first: /etc/passwd /etc/group
#> /etc/passwd:1
#> /etc/group:1
