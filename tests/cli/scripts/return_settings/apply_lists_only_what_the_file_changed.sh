# Tests that `remuda pool apply` does not list settings that follow from others.
#: dev --workers 0

## a new hook
remuda pool get default --toml > pools.toml; echo 'cleaning.hooks.clean.command = ["prune"]' >> pools.toml
remuda pool apply -f pools.toml
#> pools/default updated
#>   cleaning.hooks.clean.command: unset -> ["prune"]
remuda pool apply -f pools.toml
#> pools/default unchanged
