//! Tests that the jobs of `remuda dev` get the user's tools and network settings, and nothing else from the home directory.

use anyhow::Result;

use remuda_tests::support::machine::Machine;
use crate::fixture::root_host::RootHost;

/// Installs two tools in the home directory, the way rustup and pyenv do, next to some credentials.
///
/// `start ARGS` starts a cluster with one worker, which stops when the shell exits.
const HOME_WITH_TOOLS: &str = r#"
unset RUSTUP_HOME PYENV_ROOT PYENV_VERSION SUDO_USER; umask 022
mkdir -p ~/.cargo/bin ~/.rustup ~/.pyenv/shims ~/.ssh; echo secret | tee ~/.cargo/credentials.toml ~/.ssh/id > /dev/null
echo stable > ~/.rustup/default; echo 3.99 > ~/.pyenv/version; touch ~/.cargo/bin/rustup
printf '#!/bin/sh\ncat "${RUSTUP_HOME:-$HOME/.rustup}/default"\n' > ~/.cargo/bin/cargo
printf '#!/bin/sh\ncat "${PYENV_ROOT:-$HOME/.pyenv}/version"\n' > ~/.pyenv/shims/python3
chmod +x ~/.cargo/bin/* ~/.pyenv/shims/*; chmod 700 ~
export PATH=~/.cargo/bin:~/.pyenv/shims:~/bin:/usr/sbin:/usr/bin:/bin
start() {
    rm -rf ~/dev ~/ready; remuda dev --data-dir ~/dev --base-port 0 --replicas 1 --workers 1 "$@" > ~/ready 2> ~/dev.log &
    trap "kill $! 2> /dev/null; wait" EXIT; when "grep -q ready ~/ready || ! kill -0 $!"
    export REMUDA_ENDPOINTS=$(head -n 1 ~/ready)
}
"#;

/// Runs both tools, and then tries to change one.
const USE_TOOLS: &str = r#"
remuda run -- cargo -V; remuda run -- python3 -V
remuda run -- sh -c 'touch "$RUSTUP_HOME/default" 2> /dev/null || echo read-only'
"#;

/// Prints the credentials that a job can read.
const READ_CREDENTIALS: &str = "remuda run -- sh -c \"cat ~/.cargo/credentials.toml $HOME/.cargo/credentials.toml $HOME/.ssh/id \
                                $HOME/dev/owner.token 2> /dev/null; echo no credentials\"";

#[test]
fn jobs_get_the_tools_in_the_home_directory() -> Result<()> {
    let machine = Machine::bare()?;
    if !machine.has_namespaces()? {
        return Ok(());
    }
    let report = "grep ^Jobs ~/dev.log | grep -o 'can read.*\\|RUSTUP_HOME'";
    machine.shows(&[
        (
            "with the strongest isolation",
            &format!("{HOME_WITH_TOOLS} start --tools auto; {report} {USE_TOOLS}"),
            "can read your tools in ~/.cargo/bin ~/.pyenv ~/.rustup ~/bin{}\nRUSTUP_HOME\nstable\n3.99\nread-only\n",
        ),
        (
            "as the agent's user",
            &format!("{HOME_WITH_TOOLS} REMUDA_AGENT__CONTAINMENT=namespaces start --tools auto {USE_TOOLS}"),
            "stable\n3.99\nread-only\n",
        ),
        (
            "the agent rejects tools that would reveal its state, or that do not exist",
            r#"printf "endpoints = ['127.0.0.1:1']\nstate_dir = '$PWD/state'\n[[workers]]\npool = 'default'\nname = 'w'\n" > agent.toml
            mkdir state; for tools in $PWD $PWD/missing bin; do remuda agent --config agent.toml --set tools=$tools 2>&1 | grep -o 'overlaps\|No such file\|absolute paths'; done"#,
            "overlaps\nNo such file\nabsolute paths\n",
        ),
    ])
}

#[test]
fn jobs_with_their_own_user_see_only_the_tools() -> Result<()> {
    let Some(host) = RootHost::bare()? else { return Ok(()) };
    host.shows(&[
        (
            "without a fresh root",
            &format!("{HOME_WITH_TOOLS} start --tools auto; {READ_CREDENTIALS}"),
            "no credentials\n",
        ),
        (
            "in a fresh root",
            &format!("{HOME_WITH_TOOLS} start --tools auto --root ~/system {USE_TOOLS} {READ_CREDENTIALS}"),
            "stable\n3.99\nread-only\nno credentials\n",
        ),
        (
            "without tools, the error says where the program is, and root.show puts it on the PATH",
            &format!(
                "{HOME_WITH_TOOLS} start --root ~/system; remuda run -- cargo -V; echo $?
                set_root \"root.show=['$HOME/.cargo/bin']\"; remuda run -- sh -c 'command -v cargo'"
            ),
            "remuda: the job could not be started: NOT_FOUND: cargo: {}\n\
             hint: you have cargo in {}/.cargo/bin, but jobs do not: start `remuda dev --tools auto`{}\n127\n{}/.cargo/bin/cargo\n",
        ),
    ])
}

#[test]
fn jobs_get_network_settings_without_passwords() -> Result<()> {
    let machine = Machine::bare()?;
    if !machine.has_namespaces()? {
        return Ok(());
    }
    let settings = r#"echo 'company CA' > ~/.ssh/ca.pem; chmod 600 ~/.ssh/ca.pem; echo 'BEGIN PRIVATE KEY' > ~/.ssh/both.pem
        export SSL_CERT_FILE=~/.ssh/ca.pem PIP_CERT=~/.ssh/both.pem GOPROXY=https://mirror.example npm_config_registry=https://npm.example
        export PIP_INDEX_URL=https://me:secret@mirror.example API_TOKEN=secret"#;
    let print = r#"remuda run -- sh -c 'cat ${SSL_CERT_FILE:-/dev/null}; echo "[$GOPROXY $npm_config_registry] [$PIP_INDEX_URL$PIP_CERT$API_TOKEN]"'
        grep -o 'Jobs do not get PIP_[A-Z_]*' ~/dev.log; grep -c secret ~/dev.log"#;
    machine.shows(&[
        (
            "with --tools auto",
            &format!("{HOME_WITH_TOOLS} {settings}; start --tools auto; {print}"),
            "company CA\n[https://mirror.example https://npm.example] []\nJobs do not get PIP_CERT\nJobs do not get PIP_INDEX_URL\n0\n",
        ),
        ("not by default in a script", &format!("{HOME_WITH_TOOLS} {settings}; start; {print}"), "[ ] []\n0\n"),
    ])
}
