# Tests that a job's files are never compiled by the sccache server of another job, which sees other files at their paths.
#: requires is_root && has_namespaces && type gcc /usr/bin/sccache "$TOOLS/sccache/bin/sccache"
#: use basics
#: timeout 120
#: unshare

# cluster SETTING...: starts two workers whose jobs can run both versions of sccache. The case has its own loopback.
cluster() {
  mount -t tmpfs tools /mnt; cp -a "$TOOLS/sccache" /mnt
  WORKERS=0 dev --root off; start_workers 2 "$@"
  trap 'stop_agents agent; kill $DEV; wait' EXIT
}

# compete SCCACHE: compiles a program that exits with 2, while another job with a correct program has a server running.
compete() {
  local build="$1 gcc -c check.c -o check.o && gcc check.o -o check && ./check"
  remuda run --job neighbor -- sh -c "echo 'int main() { return 0; }' > check.c; $build; echo up \$?; exec sleep 99" \
    > neighbor.out 2>&1 &
  when 'grep up neighbor.out'; cat neighbor.out
  remuda run -- sh -c "echo 'int main() { return 2; }' > check.c; $build"; echo "status $?"
  kill $!; wait $!; rm neighbor.out; when_workers available 2
}

## workers with their own users
cluster; compete /usr/bin/sccache; compete /mnt/sccache/bin/sccache
#> up 0
#> status 2
#> up 0
#> status 2

## workers that share the agent's user
cluster 'containment = "namespaces"'; compete /usr/bin/sccache; compete /mnt/sccache/bin/sccache
#> up 0
#> status 2
#> up 0
#> status 2

## an address from the user is kept
cluster; for address in PORT=4226 UDS=/tmp/mine; do remuda run --env SCCACHE_SERVER_$address -- env | grep SCCACHE; done
#> SCCACHE_SERVER_PORT=4226
#> SCCACHE_SERVER_UDS=/tmp/mine
