# Makes the admin of `remuda dev --secure` the default account, and defines functions for other accounts.

export REMUDA_CACERT=~/dev/certs/ca.pem REMUDA_TOKEN_FILE=~/dev/admin.token

# account NAME OPTION...: creates an account.
account() { remuda account create "$@" --out ~/"$1.token" &> /dev/null; }

# by NAME COMMAND...: runs a command with that account's access token and a separate state directory.
by() { REMUDA_TOKEN_FILE=~/$1.token XDG_STATE_HOME=~/state-$1 "${@:2}"; }
