# Tests that jobs keep their earlier access until an upgrade is finished, and that finishing it takes no worker out of service.
#: requires is_root && type setpriv socat pasta jq && unshare -mn true
#: use basics
#: use isolation
#: use previous_release
#: requires previous_release
#: unshare

# Starts this release on the data of a cluster that the previous one has created.
upgraded_cluster() {
  PATH=$(previous_release):$PATH isolated_host; kill $DEV; wait $DEV
  SUDO_UID=65534 remuda dev --data-dir ~/dev --base-port "$FIRST_PORT" --replicas 1 --workers 0 > ~/ready 2> ~/dev.log &
  DEV=$!; when 'grep ready ~/ready'; export REMUDA_ENDPOINTS=127.0.0.1:$FIRST_PORT; FIRST_PORT=$((FIRST_PORT + 50))
}
TRY='touch /mnt/scratch/x 2> /dev/null && echo written; socat -u TCP:127.0.0.1:5432 - 2> /dev/null; echo done'
is_refused() { remuda worker get w-1 -o json | grep -q '"isolation"'; }

## a host that can isolate jobs
upgraded_cluster; serve 127.0.0.1 5432 database; agent root; job "$TRY"
#> written
#> database
#> done
quiet remuda cluster finish-upgrade; job "$TRY"
#> done

## a host that cannot
upgraded_cluster; hostname weak-host; agent restricted; job 'id -un'; when is_refused; remuda cluster finish-upgrade
#> nobody
#> {}the workers of these hosts would leave service, because they cannot isolate jobs: weak-host{}
#> {...}
#> [exit 4]
grep -o -m 1 'cannot be finished: jobs get neither' ~/agent.log
#> cannot be finished: jobs get neither
stop_agent; agent restricted 'containment = "off"'; when '! is_refused'; quiet remuda cluster finish-upgrade; job 'id -un'
#> nobody

## a guarded path that is missing
upgraded_cluster; configure 'cleaning.baseline.guarded=["/mnt/tools"]'; agent root; when is_refused
exits 4 'cannot isolate jobs' remuda cluster finish-upgrade
mkdir /mnt/tools; when '! is_refused'; quiet remuda cluster finish-upgrade; job 'echo done'
#> done

## until then, a change of a guarded path is found afterward, even if the previous release started the job
upgraded_cluster; mkdir /mnt/tools; configure 'cleaning.baseline.guarded=["/mnt/tools"]' cleaning.attempts=1
mount --bind "$(previous_release)/remuda" /mnt/remuda; agent root 'containment = "off"'; job true
quiet remuda acquire --wait 30s; remuda exec -- touch /mnt/tools/new; stop_agent
umount -l /mnt/remuda; agent root 'containment = "off"'; quiet remuda return --no-wait; why_out
#> baseline: guarded=1 [/mnt/tools]
quiet remuda worker resume w-1; job 'echo done'
#> done
