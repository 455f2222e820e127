# Tests an agent that has neither root nor user namespaces, as an ordinary user's has on current Ubuntu.
#: requires is_root && type setpriv tmux java && unshare -mn true
#: use basics
#: unshare

# Starts an agent as `nobody` with one worker. It has its own /var/tmp and /dev/shm, and sees only its own files in /tmp.
unprivileged_agent() {
  SUDO_UID=65534 WORKERS=0 dev --root off
  for directory in /mnt /var/tmp /dev/shm; do mount -t tmpfs -o mode=1777 private $directory; done
  touch /mnt/remuda; mount --bind "$(realpath ~/bin/remuda)" /mnt/remuda
  printf '%s\n' "endpoints = ['$REMUDA_ENDPOINTS']" 'state_dir = "/mnt/state"' "$(worker default w-1)" > /mnt/agent.toml
  chmod a+r /mnt/agent.toml

  (cd / && exec env -i PATH=/usr/bin:/bin REMUDA_WITHOUT=namespaces unshare --mount --ipc sh -c '
    mount -t tmpfs private /tmp && mkdir -m 700 /tmp/of-another-user &&
    exec setpriv --reuid 65534 --regid 65534 --clear-groups /mnt/remuda agent --config /mnt/agent.toml') 2> ~/agent.log &
  AGENT=$!; trap 'kill $AGENT; wait $AGENT; kill $DEV; wait' EXIT
  when_workers available 1
}

## temporary files are reported, unless the pool guards them
unprivileged_agent; grep -c 'are not isolated from each other' ~/agent.log
#> 1
quiet remuda run --wait-clean -- java -version; remuda returns get w-1 | grep -o 'temporary /tmp/hsperfdata_nobody'
#> temporary /tmp/hsperfdata_nobody
remuda run --wait-clean -- sh -c 'tmux new -d && cd "$TMUX_TMPDIR" && ls tmux-65534'; ls /tmp/tmux-65534 2> /dev/null
#> default
#> [exit 2]
configure "cleaning.baseline.guarded=['/tmp']" cleaning.attempts=1; quiet remuda run --wait-clean -- true
remuda run -- touch /tmp/left; when_workers maintenance 1; remuda returns get w-1 | grep -o -m 1 'guarded=1 ./tmp is'
#> guarded=1 [/tmp is
