# Tests that a secret that is passed in the wrong place is left out of the error.
#: dev --workers 1

digits=0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef

## a token instead of a file
remuda login prod "remuda_ci_$digits"
#> error: remuda_ci_[redacted]: {}
#> [exit 2]

## each kind of secret in each kind of argument
for secret in "remuda_ci_$digits" "remuda_invite_v1.$digits.00" "remuda_bundle_v1.$digits.00"; do
  for command in "" "join" "pool list --token-file" "pool list --ca" "pool list -o" \
    "pool get" "account remove" "worker list --selector" "server --config" "agent --config" "explain"; do
    read -ra words <<<"$command"
    if remuda "${words[@]}" "$secret" >output 2>&1; then echo "accepted by: $command"; fi
    if grep -qi "${digits:0:16}" output; then echo "printed by: $command"; fi
  done
done
echo checked
#> checked
