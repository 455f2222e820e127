# Follows the guide "Databases, devices and cloud projects" with a real PostgreSQL server. This needs basics.sh.

SERVER=127.0.0.1:$FIRST_PORT

# Finds the server's programs where Debian installs them.
has_postgres() { compgen -G '/usr/lib/postgresql/*/bin/initdb'; }

# Starts a server that requires passwords. PostgreSQL refuses to run as root, so root starts it as `nobody`.
start_postgres() {
  local programs launcher
  programs=$(dirname "$(has_postgres | head -n 1)")
  POSTGRES_DIRECTORY=$(mktemp -d)
  echo admin-secret > "$POSTGRES_DIRECTORY/password"
  (umask 077 && echo '*:*:*:postgres:admin-secret' > ~/.pgpass)

  launcher=(env -C "$POSTGRES_DIRECTORY")
  if is_root; then
    chown -R 65534 "$POSTGRES_DIRECTORY"
    launcher+=(setpriv --reuid 65534 --regid 65534 --clear-groups)
  fi

  quiet "${launcher[@]}" "$programs/initdb" -D data -U postgres -A scram-sha-256 --pwfile password --no-sync || exit
  "${launcher[@]}" "$programs/postgres" -D data -F -h 127.0.0.1 -p "$FIRST_PORT" -k '' &> ~/postgres.log &
  POSTGRES=$!
  when "pg_isready -h 127.0.0.1 -p $FIRST_PORT"
}

stop_servers() {
  stop_agents "${!AGENTS[@]}"
  kill -INT "$POSTGRES" && wait "$POSTGRES"
  rm -rf "$POSTGRES_DIRECTORY"
}

# guide NUMBER: prints a code block of the guide, with the addresses of this test.
guide() {
  awk -v block="$1" '/^```/ { fences++; next } fences == 2 * block - 1' "$REPOSITORY/docs/guides/databases.md" |
    sed "s/localhost:5432/$SERVER/g; s/127.0.0.1:7400/${REMUDA_ENDPOINTS//,/\", \"}/"
}

# follow_guide [SETTINGS]: sets up the pool in the home directory, and appends the settings to those of the agent.
follow_guide() {
  cd || exit
  trap stop_servers EXIT
  start_postgres

  quiet eval "$(guide 1)"
  guide 2 > pools.toml
  quiet eval "$(guide 3)"

  { guide 4 && echo "$1"; } > agent.toml
  guide 5 | diff - <(echo remuda agent --config agent.toml)
  start_agent agent
  # `start_agent` has replaced the trap.
  trap stop_servers EXIT
}
