# Functions that run `remuda join` in the directory `node`, without root or systemd. They need basics.sh.

# joins FILE OPTION...: joins, and complains if that fails.
joins() { quiet remuda join "$@" --dir node; }

list_node() { find node -maxdepth 1 -type f -printf '%p %i %T@\n' 2> /dev/null | sort; }

# unchanged COMMAND...: runs a command, and complains if it changes a file in `node`.
unchanged() {
  local before
  before=$(list_node)
  "$@"
  [ "$before" = "$(list_node)" ] || echo "$* changed a file"
}

# refused STATUS COMMAND...: prints the error of a command that must exit with this status and change nothing.
refused() { unchanged refusal "$@"; }
