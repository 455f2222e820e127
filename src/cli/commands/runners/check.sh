# Checks what a runner would find on its worker. Prints one tab-separated line per check: its name, `ok` or `no`, and details.
report() { printf '%s\t%s\t%s\n' "$1" "$2" "$(printf %s "$3" | head -n 3 | tr '\t\n' '  ' | cut -c 1-200)"; }
with_timeout() { if command -v timeout >/dev/null; then timeout 10 "$@"; else "$@"; fi; }
try_command() {
  name=$1
  shift
  if seen=$(with_timeout "$@" 2>&1 </dev/null); then report "$name" ok "${seen:-works}"; else report "$name" no "$seen"; fi
}
check_installed() { if command -v "$1" >/dev/null; then try_command "$1" "$@"; else report "$1" no "not installed"; fi; }

if [ -n "$RUNNER_SERVER" ]; then
  try_command runner "$program" --version
  # Use whichever tool the worker has. Any response will do, because only the connection and the certificate are tested.
  if command -v curl >/dev/null; then
    try_command network curl --silent --show-error --connect-timeout 5 --output /dev/null "$RUNNER_SERVER"
  elif command -v bash >/dev/null; then
    try_command network bash -c ': <"/dev/tcp/$0/$1"' "$RUNNER_HOST" "$RUNNER_PORT"
  fi
  # Node.js has its own list of CAs. It also ignores proxies, so a failure to connect is left to the check above.
  verify='const [host, port] = process.argv.slice(1), servername = require("net").isIP(host) ? undefined : host;
    const socket = require("tls").connect({host, port, servername, rejectUnauthorized: false}, () => {
      console.log(socket.authorized ? "trusted" : socket.authorizationError); process.exit() });
    socket.on("error", () => process.exit()).setTimeout(5000, () => process.exit())'
  for node in "${program%/bin/*}"/externals/node*/bin/node node; do
    [ "${RUNNER_SERVER%%:*}" = https ] && command -v "$node" >/dev/null || continue
    case $(with_timeout "$node" -e "$verify" "$RUNNER_HOST" "$RUNNER_PORT" 2>/dev/null </dev/null) in
      trusted) report node-tls ok "Node.js trusts the server's certificate" ;;
      ?*) report node-tls no "Node.js does not trust the server's certificate" ;;
      *) continue ;;
    esac
    break
  done
else
  report runner ok "$program"
fi
for needed in $RUNNER_NEEDS; do check_installed "$needed" --version; done
check_installed docker version --format '{{.Server.Version}}'
check_installed sudo -n true
