# Tests an agent that has neither root nor user namespaces, as an ordinary user's has on current Ubuntu, and accepts that.
#: requires is_root && type setpriv tmux java && unshare -mn true
#: use basics
#: unshare

# Starts an agent as `nobody` with one worker. It has its own /var/tmp and /dev/shm, and sees only its own files in /tmp.
unprivileged_agent() {
  SUDO_UID=65534 WORKERS=0 dev --root off
  for directory in /mnt /var/tmp /dev/shm; do mount -t tmpfs -o mode=1777 private $directory; done
  touch /mnt/remuda; mount --bind "$(realpath ~/bin/remuda)" /mnt/remuda
  printf '%s\n' "endpoints = ['$REMUDA_ENDPOINTS']" 'state_dir = "/mnt/state"' 'containment = "off"' \
    "$(worker default w-1)" > /mnt/agent.toml
  chmod a+r /mnt/agent.toml

  (cd / && exec env -i PATH=/usr/bin:/bin unshare --mount --ipc sh -c '
    mount -t tmpfs private /tmp && mkdir -m 700 /tmp/of-another-user &&
    exec setpriv --reuid 65534 --regid 65534 --clear-groups /mnt/remuda agent --config /mnt/agent.toml') 2> ~/agent.log &
  AGENT=$!; trap 'kill $AGENT; wait $AGENT; kill $DEV; wait' EXIT
  when_workers available 1
}

## temporary files are reported
unprivileged_agent
quiet remuda run --wait-clean -- java -version; remuda returns get w-1 | grep -o 'temporary /tmp/hsperfdata_nobody'
#> temporary /tmp/hsperfdata_nobody
remuda run --wait-clean -- sh -c 'tmux new -d && cd "$TMUX_TMPDIR" && ls tmux-65534'; ls /tmp/tmux-65534 2> /dev/null
#> default
#> [exit 2]
