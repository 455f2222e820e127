# Functions for the tests of logins. No cluster is selected, and $ENDPOINTS has the address of `remuda dev --secure`.

ENDPOINTS=$REMUDA_ENDPOINTS
unset REMUDA_ENDPOINTS

# with_token FILE ARGUMENT...: runs `remuda` with the token in this file.
with_token() { remuda --endpoints "$ENDPOINTS" --ca ~/dev/certs/ca.pem --token-file "$@"; }
admin() { with_token ~/dev/admin.token "$@"; }
on_socket() { remuda --endpoints "unix:$HOME/dev/replica-1/admin.sock" "$@"; }

# account_of COMMAND...: prints the name of the account that a command such as `remuda --cluster prod` uses.
account_of() { "$@" account whoami -o json | sed -n 's/.*"name": "\(.*\)".*/\1/p'; }
