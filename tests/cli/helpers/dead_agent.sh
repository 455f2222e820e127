# Checks that clients fail over from a worker whose agent has just died. This needs basics.sh.

# skips_dead_worker COMMAND...: kills the agent of the worker that would be chosen next, which becomes $DEAD_WORKER.
# The command must then print the name of the other worker, well within the minute after which an agent is given up.
skips_dead_worker() {
  local survivor
  configure choice=least_recently_used
  survivor=$($RUN printenv REMUDA_WORKER)
  when_workers available 2

  DEAD_WORKER=w-$((3 - ${survivor##*-}))
  kill -KILL "$(dev_pid agent "${DEAD_WORKER#w-}")"

  SECONDS=0
  exits 0 "$DEAD_WORKER does not answer" "$@" | diff - <(echo "$survivor")
  ((SECONDS < 25)) || echo "the failover took $SECONDS seconds"
}
