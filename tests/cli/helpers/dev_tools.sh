# Functions for tests of `remuda dev --tools`.

# Installs two tools in the home directory, the way rustup and pyenv do, next to some credentials.
install_tools() {
  unset RUSTUP_HOME PYENV_ROOT PYENV_VERSION SUDO_USER; umask 022
  mkdir -p ~/.cargo/bin ~/.rustup ~/.pyenv/shims ~/.ssh; echo secret | tee ~/.cargo/credentials.toml > ~/.ssh/id
  echo stable > ~/.rustup/default; echo 3.99 > ~/.pyenv/version; touch ~/.cargo/bin/rustup
  printf '#!/bin/sh\ncat "${RUSTUP_HOME:-$HOME/.rustup}/default"\n' > ~/.cargo/bin/cargo
  printf '#!/bin/sh\ncat "${PYENV_ROOT:-$HOME/.pyenv}/version"\n' > ~/.pyenv/shims/python3
  chmod +x ~/.cargo/bin/* ~/.pyenv/shims/*; chmod 700 ~
  export PATH=~/.cargo/bin:~/.pyenv/shims:~/bin:/usr/sbin:/usr/bin:/bin
}

# Runs both tools in jobs, and then tries to change one.
use_tools() {
  remuda run -- cargo -V; remuda run -- python3 -V
  remuda run -- sh -c 'touch "$RUSTUP_HOME/default" 2> /dev/null || echo read-only'
}
