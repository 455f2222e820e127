# Tests that an agent which cannot isolate jobs keeps its workers out of service, until its settings accept that.
#: requires is_root && type setpriv pasta jq /usr/bin/python3 && unshare -mn true
#: use basics
#: use isolation
#: unshare

check() { (as "$1" /mnt/remuda agent --config /mnt/agent.toml --check 2>&1 | grep ^error; exit "${PIPESTATUS[0]}"); }
hide_pasta() { mount --bind /dev/null "$(realpath /usr/bin/pasta)"; }

## a user without namespaces
isolated_host; agent restricted; why_out; check restricted
#> remuda-isolation: jobs get neither their own user nor a private /tmp: {}AppArmor{}set the agent's containment = "off"
#> {}the workers would stay out of service, because jobs get neither {}containment = "off"
#> [exit 2]
stop_agent; agent restricted 'containment = "off"'; quiet check restricted; job 'id -un'
#> nobody

## a lease-only agent needs nothing
isolated_host; agent restricted 'commands = false'; when_workers available 1; quiet check restricted
#> [exit 0]

## a container with several workers
private_users; isolated_host; COUNT=2 agent container; why_out
#> remuda-isolation: jobs get no private network: {}in a container of its own. To accept this, set the agent's network = "host"

## a container without Landlock serves jobs only if cleaning covers every path that they can write to
private_users; mount -t tmpfs -o mode=755 private /var/lib; isolated_host; chmod 755 /mnt; agent old_container; why_out; check old_container
#> remuda-isolation: jobs can write to /mnt/scratch: use Linux 5.19 with Landlock{}set the agent's shared_paths = ["/"]
#> {}the workers would stay out of service, because jobs can write to /mnt/scratch{}
#> [exit 2]
stop_agent; chmod 755 /mnt/scratch; mkdir -m 777 /mnt/cache; agent old_container 'shared_paths = ["/mnt/cache"]'
job 'touch /mnt/cache/x /run/lock/x'; find /mnt/cache /run/lock -type f
#> /mnt/cache/x

## a host that has lost passt serves its lease, and then leaves service
isolated_host; COUNT=2 agent root; when_workers available 2; quiet remuda acquire; stop_agent
hide_pasta; COUNT=2 agent root; when 'remuda exec -- true'; quiet remuda return --no-wait; when_workers maintenance 2; why_out
#> remuda-isolation: jobs get no private network: the package passt is not installed. To accept this, set the agent's network = "host"
check root
#> {}the workers would stay out of service, because jobs get no private network: the package passt is not installed{}
#> [exit 2]

## `remuda dev` runs anywhere, and says what is missing
isolated_host; mkdir -m 777 /mnt/own
TMPDIR=/mnt/own as restricted env HOME=/mnt/own TMPDIR=/mnt/own /mnt/remuda dev --base-port 0 --replicas 1 > ~/own 2> ~/own.log &
OWN=$!; trap 'kill $OWN $DEV; wait' EXIT; when 'grep ready ~/own'; grep 'On this machine' ~/own.log
#> {}On this machine, jobs get neither their own user nor a private /tmp: {}
REMUDA_ENDPOINTS=$(head -n 1 ~/own) job 'id -un'
#> nobody
