# Tests that jobs get nothing from the user's home directory except the tools.
#: requires has_fresh_roots
#: use roots
#: timeout 240
#: use dev_tools

install_tools
read_credentials() {
  remuda run -- sh -c 'cat ~/.cargo/credentials.toml "$@" 2> /dev/null; echo no credentials' sh \
    ~/.cargo/credentials.toml ~/.ssh/id ~/dev/owner.token
}

## without a fresh root
dev --tools auto; read_credentials
#> no credentials

## in a fresh root
dev --tools auto --root ~/system; use_tools | xargs
#> stable 3.99 read-only
read_credentials
#> no credentials

## without tools, the error says where the program is, and root.show puts it on the PATH
dev --root ~/system; remuda run -- cargo -V
#> remuda: the job could not be started: NOT_FOUND: cargo: {}
#> hint: you have cargo in {}/.cargo/bin, but jobs do not: start `remuda dev --tools auto`{}
#> [exit 127]
set_root "root.show=['$HOME/.cargo/bin']"; remuda run -- sh -c 'command -v cargo'
#> {}/.cargo/bin/cargo
