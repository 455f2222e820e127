//! Tests that a job gets the environment that users expect: a user name, a locale, paths short enough for sockets, ids
//! that fit in tar archives, a working `/dev/stdout` and the host's proxy. A job must inherit nothing from the shell
//! that started the agent.

use std::process::{Child, Stdio};

use anyhow::{Context as _, Result, ensure};
use rustix::process::Signal;

use remuda_tests::support::machine::{Machine, end, signal, until};

/// The longest allowed pool name. `WORKER` is a similarly long worker name.
const POOL: &str = "linux-large-with-a-name-that-says-everything-about-its-machines";
const WORKER: &str = "ci-runner-fra-01-with-a-name-that-says-where-in-the-rack-it-is";

/// A script that starts the agent with state that jobs must not inherit: a strict umask, an open private file, resource
/// limits and a low priority.
const START_AGENT: &str = "umask 077; echo secret > secret; exec 7< secret; ulimit -St 3600; ulimit -n 1048576 2> /dev/null\n\
                     export NOTIFY_SOCKET=/run/systemd/notify\n\
                     exec choom -n 600 -- nice -n 5 ionice -c 3 chrt --batch 0 remuda agent --config agent.toml";
/// A script that prints the state that a process may have inherited. Fields 19 and 41 are the nice value and the
/// scheduling policy.
const PRINT_INHERITED_STATE: &str = "cat <&7; cat /proc/self/oom_score_adj /proc/self/timerslack_ns; \
                         awk '{print $19, $41}' /proc/self/stat; ionice | cut -d: -f1; ulimit -t; \
                         [ $(ulimit -n) -le 524288 ] && echo few; echo \"none${NOTIFY_SOCKET-}\"";
/// The output of `PRINT_INHERITED_STATE` for a process with default settings.
const DEFAULT_STATE: &str = "0\n50000\n0 0\nnone\nunlimited\nfew\nnone\n";

/// A test machine with a custom-configured agent, which is stopped on drop.
struct Host {
    machine: Machine,
    agent: Child,
}

impl Host {
    fn new() -> Result<Self> {
        let machine = Machine::with_dev(&["--workers", "1"])?;
        let hook = machine.path("hook");
        let found = machine.path("hook.found");
        // The hook replaces its output file atomically, because it runs again after each job.
        let script =
            format!("{{ {PRINT_INHERITED_STATE}; }} > {0}.new 2> /dev/null; mv {0}.new {0}\n", found.display());
        std::fs::write(&hook, script)?;
        let pools =
            format!("[[pool]]\nname = \"{POOL}\"\n[pool.cleaning.hooks.pre_clean]\ncommand = [\"bash\", {hook:?}]\n");
        std::fs::write(machine.path("pools.toml"), pools)?;
        machine.ok("remuda pool apply -f pools.toml")?;
        let settings = format!(
            "state_dir = \"{}\"\nendpoints = [{:?}]\n[env]\nHTTPS_PROXY = \"http://proxy:3128\"\nPLACE = \"host\"\n\
             [[workers]]\npool = \"{POOL}\"\nname = \"{WORKER}\"\nenv = {{ PLACE = \"worker\" }}\n",
            machine.path("lib/agent").display(),
            machine.endpoints(),
        );
        std::fs::write(machine.path("agent.toml"), settings)?;
        let log = std::fs::File::create(machine.path("agent.log"))?;
        let mut command = machine.command("bash");
        command.args(["-c", START_AGENT]);
        let agent = command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).spawn()?;
        let host = Self { machine, agent };
        until("the worker to be available", || {
            let listed = host.machine.ok("remuda worker list")?;
            Ok(listed.lines().any(|line| line.contains(WORKER) && line.contains("Available")))
        })?;
        Ok(host)
    }

    /// Runs `script` as a job and returns its stdout. Fails if the job fails.
    fn job(&self, script: &str) -> Result<String> {
        std::fs::write(self.machine.path("script"), script)?;
        self.machine.ok(&format!("remuda run --pool {POOL} --wait 30s -- bash -uc \"$(cat script)\""))
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        let _ = signal(&self.agent, Signal::TERM);
        let _ = end(&mut self.agent, "remuda agent");
        if std::thread::panicking() {
            eprintln!("{}", std::fs::read_to_string(self.machine.path("agent.log")).unwrap_or_default());
        }
    }
}

#[test]
fn jobs_run_in_a_standard_environment() -> Result<()> {
    let host = Host::new()?;
    strict_umask_does_not_make_jobs_run_as_root(&host).context("`umask 077` before the agent")?;
    parent_of_the_state_directory_is_accessible(&host).context("`umask 077` before the agent")?;
    jobs_inherit_nothing_from_the_agents_shell(&host).context("open files, priorities, limits")?;
    jobs_have_a_user_locale_sockets_and_proxy(&host).context("names, sockets, archives, a proxy")
}

/// Checks that jobs and hooks do not inherit the agent's process state. Skipped unless run as root, because only root
/// can reset all of it.
fn jobs_inherit_nothing_from_the_agents_shell(host: &Host) -> Result<()> {
    if !rustix::process::geteuid().is_root() {
        return Ok(());
    }
    let found = host.job(&format!("exec 2> /dev/null; {PRINT_INHERITED_STATE}"))?;
    ensure!(found == DEFAULT_STATE, "a job has {found:?}");
    // The hook has already run, because the worker was cleaned before it became available.
    let found = std::fs::read_to_string(host.machine.path("hook.found"))?;
    ensure!(found == DEFAULT_STATE, "a hook has {found:?}");
    Ok(())
}

/// Checks that other users can enter the parent of the agent's state directory. A replica may keep its data there under
/// another user.
fn parent_of_the_state_directory_is_accessible(host: &Host) -> Result<()> {
    let modes = host.machine.ok("stat -c %a lib lib/agent")?;
    ensure!(modes == "755\n711\n" || modes == "755\n700\n", "{modes}");
    Ok(())
}

fn jobs_have_a_user_locale_sockets_and_proxy(host: &Host) -> Result<()> {
    // The longest socket paths that Python's multiprocessing, ssh-agent and gpg-agent bind.
    let sockets = "for name in $TMPDIR/pymp-abcdefgh/listener-abcdefgh $TMPDIR/ssh-XXXXXXXXXXXX/agent.4194304 \
                   $HOME/.gnupg/S.gpg-agent.browser $XDG_RUNTIME_DIR/buildkit/buildkitd.sock; do \
                   mkdir -p \"${name%/*}\"; perl -MIO::Socket::UNIX -e \
                   'IO::Socket::UNIX->new(Local => shift, Listen => 1) or die \"$!\"; print \"bound\\n\"' \"$name\"; done";
    let cases = [
        ("[ \"$USER\" = \"$(id -un)\" ] && [ \"$LOGNAME\" = \"$USER\" ] && [ -x \"$SHELL\" ] && echo named", "named\n"),
        ("locale charmap", "UTF-8\n"),
        ("echo x > f && tar --format=ustar -cf f.tar f && tar -tf f.tar", "f\n"),
        (sockets, "bound\nbound\nbound\nbound\n"),
        ("find \"$TMPDIR\" \"$HOME\" -maxdepth 0 -type d | wc -l", "2\n"),
        ("echo \"$HTTPS_PROXY $PLACE\"", "http://proxy:3128 worker\n"),
        ("echo a > /dev/stdout; echo b | tee /dev/stderr", "a\nb\n"),
        ("[ \"$KRB5CCNAME\" = \"FILE:$HOME/.krb5cc\" ] && echo own", "own\n"),
    ];
    for (script, expected) in cases {
        let found = host.job(script)?;
        ensure!(found == expected, "{script}: {found:?} is not {expected:?}");
    }
    let output =
        host.machine.ok(&format!("remuda run --pool {POOL} --wait 30s --env PLACE=caller -- sh -c 'echo $PLACE'"))?;
    ensure!(output == "caller\n", "{output:?}: the caller's word is the last");
    Ok(())
}

fn strict_umask_does_not_make_jobs_run_as_root(host: &Host) -> Result<()> {
    let agent_uid = rustix::process::geteuid();
    let user = host.job("id -u; echo x > \"$HOME/x\"")?;
    ensure!(!agent_uid.is_root() || user.trim() != "0", "the job's user is {user:?}");
    Ok(())
}
