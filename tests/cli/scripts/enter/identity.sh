# Tests that an entered command has exactly the privileges of its caller, and who may enter a job.
#: use basics
#: use enter
#: requires is_root
#: requires has_namespaces
#: env SUDO_UID=4321
#: dev --workers 0

share_executables

# start SETTING...: starts a root agent with one worker and these settings.
start() { agent_settings agent 'commands = false' "$@" "$(worker default w-1)"; start_agent agent; when_workers available 1; use_directory; }

## the command has its caller's user, groups and restrictions
start; lease user
as_user --no-new-privs remuda enter w-1 --job user -- sh -c 'id -u; id -G; touch file; grep -E "^(CapEff|NoNewPrivs)" /proc/self/status | tr -d "\t"'
#> 4321
#> 77 78 79
#> CapEff:0000000000000000
#> NoNewPrivs:1
lease limited; setpriv --bounding-set -all,+chown remuda enter w-1 --job limited -- sh -c 'grep ^CapEff /proc/self/status | tr -d "\t"'
#> CapEff:0000000000000001

## naming a file in /tmp gives no access to it, and a second user cannot join
start; lease secret; closed=$(mktemp -d -p /tmp); echo secret > $closed/file
as_user remuda enter w-1 --job secret --keep -- cat $closed/file; rm -r $closed
#> cat: {}: No such file or directory
exits 125 'another user' remuda enter w-1 --job secret -- true
as_user remuda enter w-1 --job secret -- true

## a caller in a container is refused, and one with its own mounts keeps them
start; lease confined
exits 125 'in a container' unshare --pid --fork --mount-proc remuda enter w-1 --job confined -- true
exits 125 'in a container' unshare --map-root-user remuda enter w-1 --job confined -- true
unshare --mount sh -c 'mount --bind -o ro /srv /srv; remuda enter w-1 --job confined -- sh -c "test -w /srv || echo read-only"'
#> read-only

## without namespaces, the processes still end, and the receipt says what was shared
start 'containment = "off"'; lease bare
as_user remuda enter w-1 --job bare -- sh -c 'id -u; mktemp >/dev/null; cd /; setsid sleep 600.$0 >/dev/null 2>&1 &' $$
#> 4321
remuda returns get w-1 --wait 30s | grep '^temp'; ! pgrep -f "sleep 600.$$\$"
#> temp {} partly observed {} not covered: /tmp, /dev/shm and IPC objects, {}

## an agent that is not root serves its own user
mkdir -p ~/own work; chown 4321 ~/own work; configure "cleaning.folders=['$PWD/work/{worker}']"
agent_settings own 'commands = false' "$(worker default own)"
env -u REMUDA_ENDPOINTS setpriv --reuid 4321 --regid 77 --groups 78,79 remuda agent --config ~/own.toml &> ~/own.log &
trap 'kill $!; wait' EXIT; when 'remuda worker get own | grep Available'
quiet remuda acquire --pool default/own --job own --ttl 60s --lease-file own.lease
exits 125 'only that user' remuda enter own --job own -- true
as_user remuda enter own --job own --keep -- sh -c 'echo shared >/dev/shm/$0; sleep 60 >/dev/null 2>&1 &' step-$$
as_user remuda enter own --job own -- sh -c 'id -u; cat /dev/shm/$0; grep ^CapEff /proc/self/status | tr -d "\t"' step-$$
#> 4321
#> shared
#> CapEff:0000000000000000
when 'remuda worker get own | grep Available'
quiet remuda acquire --pool default/own --job blind --ttl 60s --lease-file blind.lease
remuda return --lease-file blind.lease > /dev/null; remuda returns get own | grep '^outside'
#> outside-processes {} partly observed {} not covered: processes that the agent may not inspect, such as {}

## between jobs, a directory that the agent has created belongs to the owner of its parent
start; chown 4321 work; lease inputs; remuda enter w-1 --job inputs -- true; when_workers available 1
as_user touch work/w-1/input
#> [exit 0]
