# Functions that start each shipped setup as it is, on its default ports. They need basics.sh, and the case's own mount and
# network namespaces. Each sets REMUDA_ENDPOINTS, $admin_port and $backups, and leaves a worker in the pool $pool.

unset REMUDA_ENDPOINTS
ip link set lo up
public=$(mktemp -d)
trap 'kill $(jobs -p) 2> /dev/null; wait; umount $public; rmdir $public' EXIT
mount -t tmpfs -o mode=755 public "$public"
admin_port=http://127.0.0.1:7402

# as_user UID ARGUMENT...: runs `remuda` as a user who has no token.
as_user() {
  setpriv --reuid "$1" --regid "$1" --clear-groups env -C / -u REMUDA_TOKEN_FILE HOME=/nonexistent /proc/self/fd/9 "${@:2}" 9< ~/bin/remuda
}

# page_status UID PATH: prints the HTTP status with which the admin port responds to that user.
page_status() {
  setpriv --reuid "$1" --regid "$1" --clear-groups curl -sk --noproxy '*' -o /dev/null -w '%{http_code}' "$admin_port$2"
}

# Starts the shipped agent settings, with the join token in ./join.token if there is one.
start_shipped_agent() {
  local settings=(--set "state_dir=$PWD/agent" --set "endpoints=$REMUDA_ENDPOINTS")
  # Jobs try the replicas, which they cannot even reach on the loopback interface unless the ports are listed.
  settings+=(--set "host_ports=7400,7410,7420")
  [ ! -e join.token ] || settings+=(--set "join_file=$PWD/join.token")
  [ -z "${REMUDA_CACERT:-}" ] || settings+=(--set "ca=$REMUDA_CACERT")
  when 'remuda pool create ci --if-missing'
  env -u REMUDA_ENDPOINTS -u REMUDA_TOKEN_FILE remuda agent --config "$REPOSITORY/cluster/agent.toml" --drain "${settings[@]}" &> agent.log &
  pool=ci
}

# create_accounts DATA_DIR: creates the admin's and the hosts' accounts through a replica's socket.
create_accounts() {
  when "remuda --endpoints unix:$1/admin.sock account create me --role admin --out admin.token"
  export REMUDA_TOKEN_FILE=$PWD/admin.token
  when 'remuda account create hosts --role join --out join.token'
}

setup_dev() {
  remuda dev --data-dir dev --workers 1 --root off > ready 2> dev.log &
  when 'grep ready ready'
  REMUDA_ENDPOINTS=$(head -n 1 ready); export REMUDA_ENDPOINTS
  pool=default backups=dev/replica-1/backups
}

setup_example_files() {
  for id in 1 2 3; do remuda server --config "$REPOSITORY/cluster/server$id.toml" &> $id.log & done
  export REMUDA_ENDPOINTS=127.0.0.1:7400,127.0.0.1:7410,127.0.0.1:7420
  backups=remuda-data/replica-1/backups
  start_shipped_agent
}

setup_bundle() {
  XDG_CONFIG_HOME=$PWD/config quiet remuda cluster init prod 127.0.0.1
  quiet remuda join 127.0.0.1.bundle --dir r
  remuda server --config r/server.toml &> r.log &
  cp r/ca.pem "$public"; chmod 644 "$public"/ca.pem
  export REMUDA_ENDPOINTS=127.0.0.1:7400 REMUDA_CACERT=$public/ca.pem
  backups=r/replica/backups
  create_accounts "$PWD/r/replica"
  start_shipped_agent
}

# start_container NUMBER SETTINGS VARIABLE...: runs a replica with its own network, at 10.9.0.NUMBER, and its own volume.
start_container() {
  if [ "$1" = 1 ]; then
    mount -t tmpfs run /run; mkdir /run/netns
    ip link add containers type bridge; ip address add 10.9.0.254/24 dev containers; ip link set containers up
  fi
  ip netns add "c$1"; ip link add "c$1" up master containers type veth peer name eth0 netns "c$1"
  ip -n "c$1" address add "10.9.0.$1/24" dev eth0; ip -n "c$1" link set eth0 up; ip -n "c$1" link set lo up
  mkdir -p "volume-$1/remuda"
  ip netns exec "c$1" sh -c 'mount --bind "$0" /var/lib && exec env "$@"' "volume-$1" "${@:3}" remuda server --config "$2" &> "$1.log" &
  backups=volume-1/remuda/replica/backups
}

# use_host_names NAME...: resolves each name, in which % stands for 0 to 2 or # for 1 to 3, to the containers' addresses.
use_host_names() {
  local id names
  for id in 1 2 3; do names="${*//#/$id}"; echo "10.9.0.$id ${names//%/$((id - 1))}"; done > "$public"/hosts
  mount --bind "$public"/hosts /etc/hosts
}

setup_compose() {
  local id shared
  mapfile -t shared < <(sed -n "/^x-settings/,/^$/s/^  \(REMUDA_[A-Z_]*\): '\?\([^']*\)'\?$/\1=\2/p" "$REPOSITORY/cluster/compose.yml")
  use_host_names 'replica-#'
  for id in 1 2 3; do
    start_container $id "$REPOSITORY/packaging/etc/server.toml" "${shared[@]}" REMUDA_SERVER__REPLICA_ID=$id \
      REMUDA_SERVER__ADVERTISE__CLIENT=127.0.0.1:74$((id - 1))0
    # Docker publishes a port through a proxy that runs as root.
    socat TCP-LISTEN:74$((id - 1))0,bind=127.0.0.1,reuseaddr,fork TCP:10.9.0.$id:7400 2> /dev/null &
  done
  export REMUDA_ENDPOINTS=127.0.0.1:7400,127.0.0.1:7410,127.0.0.1:7420
  admin_port=
  create_accounts "$PWD/volume-1/remuda/replica"
  start_shipped_agent
}

setup_kubernetes() {
  local id
  sed -n '/^  server.toml: |/,/^---/s/^    //p' "$REPOSITORY/cluster/k8s/remuda.yml" | sed "s,/etc/remuda-certs,$PWD/certs," > server.toml
  quiet remuda cert ca; quiet remuda cert replica remuda remuda.remuda.svc '*.remuda.remuda.svc'
  use_host_names remuda-%.remuda remuda-%.remuda.remuda.svc
  for id in 1 2 3; do
    start_container $id server.toml REMUDA_SERVER__ADVERTISE__PEER=remuda-$((id - 1)).remuda:7401 \
      REMUDA_SERVER__ADVERTISE__CLIENT=remuda-$((id - 1)).remuda.remuda.svc:7400
  done
  cp certs/ca.pem "$public"; chmod 644 "$public"/ca.pem
  export REMUDA_ENDPOINTS=remuda-0.remuda.remuda.svc:7400 REMUDA_CACERT=$public/ca.pem no_proxy='*'
  admin_port=https://remuda-0.remuda:7402
  create_accounts "$PWD/volume-1/remuda/replica"
  start_shipped_agent
}

# check SETUP: starts a setup, and prints what another local user and a job can reach, and whether its backup can be restored.
check() {
  "setup_$1"
  when 'remuda cluster status --check'
  remuda cluster status | sed -n 's/^accounts  */accounts: /p'
  echo "user: $(as_user 4711 pool list 2>&1 | grep -om1 'TOKEN_NEEDED\|^POOL')"
  [ -z "$admin_port" ] || echo "pages: $(for page in livez metrics log api/live; do page_status 4711 /$page; echo; done | xargs)"
  echo "job: $(remuda run --pool "$pool" --wait 1m -e REMUDA_ENDPOINTS="$REMUDA_ENDPOINTS" -- sh -c \
    "cat > remuda; chmod +x remuda; printf '%s' \"\$0\" > ca.pem; ./remuda ${REMUDA_CACERT:+--ca ca.pem} pool list" \
    "$(cat "${REMUDA_CACERT:-/dev/null}")" < ~/bin/remuda 2>&1 | grep -om1 'TOKEN_NEEDED\|^POOL')"

  when "ls $backups/*.tar"
  printf '%s\n' "data_dir = 'drill'" "cluster = ['1=127.0.0.1:7901']" "listen.peer = '127.0.0.1:7901'" > drill.toml
  quiet remuda backup restore "$backups" --config drill.toml && echo 'backup: restored'
}
