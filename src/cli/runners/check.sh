# Says what a runner would find on its worker, a line for each thing: its name, `ok` or `no`, and what was seen.
said() { printf '%s\t%s\t%s\n' "$1" "$2" "$(printf %s "$3" | head -n 3 | tr '\t\n' '  ' | cut -c 1-200)"; }
within() { if command -v timeout >/dev/null; then timeout 10 "$@"; else "$@"; fi; }
tried() {
  name=$1
  shift
  if seen=$(within "$@" 2>&1 </dev/null); then said "$name" ok "${seen:-works}"; else said "$name" no "$seen"; fi
}
has() { if command -v "$1" >/dev/null; then tried "$1" "$@"; else said "$1" no "not installed"; fi; }

if [ -n "$RUNNER_SERVER" ]; then
  tried runner "$program" --version
  # With what the worker has. Any answer will do: it is the way, and the certificate, that are tried.
  if command -v curl >/dev/null; then
    tried network curl --silent --show-error --connect-timeout 5 --output /dev/null "$RUNNER_SERVER"
  elif command -v bash >/dev/null; then
    tried network bash -c ': <"/dev/tcp/$0/$1"' "$RUNNER_HOST" "$RUNNER_PORT"
  fi
else
  said runner ok "$program"
fi
for needed in $RUNNER_NEEDS; do has "$needed" --version; done
has docker version --format '{{.Server.Version}}'
has sudo -n true
