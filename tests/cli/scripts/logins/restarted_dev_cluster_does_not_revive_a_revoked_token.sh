# Tests that `remuda dev --secure` creates a new token for an admin that was removed.
#: use basics
#: use logins
#: dev --secure --workers 1
#: setup cp dev/admin.token leaked && on_socket account remove admin
#: stop-dev
#: dev --secure --workers 1

## the admin has a new token
account_of admin
#> admin
refusal 6 with_token ~/leaked pool list
#> error: {}
