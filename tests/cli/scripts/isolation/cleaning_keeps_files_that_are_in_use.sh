# Tests that cleaning keeps a job's file in a shared directory while somebody has it open, and removes it afterward.
#: requires is_root && type setpriv pasta pgrep && unshare -mn true
#: use basics
#: use isolation
#: unshare

## a process in another container has opened a lock, and not yet taken it
private_users; isolated_host; settings
(as root unshare --pid --kill-child --mount-proc setpriv --bounding-set -sys_admin,-lease /mnt/remuda agent --config /mnt/agent.toml \
  2> ~/agent.log) & SERVERS+=($!); trap 'kill "$(pgrep -P "${SERVERS[0]}")" $DEV; wait' EXIT
quiet remuda acquire --wait 30s; remuda exec -- touch /run/lock/{open,closed}; exec 9< /run/lock/open
quiet remuda return; when_workers available 1; ls /run/lock
#> open
exec 9<&-; job true; ls /run/lock; echo gone
#> gone

## the record of the kept files is damaged
isolated_host; mount -t tmpfs private /var/tmp; agent root; touch /var/tmp/kept; chown "$(job 'id -u')" /var/tmp/kept
echo '["/var/t' > /mnt/state/workers/default.w-1/kept/in-use; job true; ls /var/tmp; echo gone
#> gone
