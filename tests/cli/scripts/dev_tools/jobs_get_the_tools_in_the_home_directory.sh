# Tests that the jobs of `remuda dev` can run the user's tools, but not change them.
#: requires has_namespaces
#: use dev_tools

## with the strongest isolation
install_tools; dev --tools auto; grep ^Jobs ~/dev.log | grep -o 'can read.*\|RUSTUP_HOME'
#> can read your tools in ~/.cargo/bin ~/.pyenv ~/.rustup ~/bin{}
#> RUSTUP_HOME
use_tools | xargs
#> stable 3.99 read-only

## as the agent's user
install_tools; REMUDA_AGENT__CONTAINMENT=namespaces dev --tools auto; use_tools | xargs
#> stable 3.99 read-only

## the agent rejects tools that would reveal its state, or that do not exist
mkdir state; printf '%s\n' "endpoints = ['127.0.0.1:$FIRST_PORT']" "state_dir = '$PWD/state'" \
  '[[workers]]' "pool = 'default'" "name = 'w'" > agent.toml
for tools in $PWD $PWD/missing bin; do
  remuda agent --config agent.toml --set tools=$tools 2>&1 | grep -o 'overlaps\|No such file\|absolute paths'
done
#> overlaps
#> No such file
#> absolute paths
