//! A fixture that simulates a user's machine, with `remuda` in `PATH`, a private home directory and optionally a
//! running `remuda dev`.

use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::symlink;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use tempfile::TempDir;

use crate::permit::Permit;
use crate::program;

/// The timeout for any command or condition in a test.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);
/// The interval at which a condition is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The shell prelude of each [`Machine::shows`] case. It creates a git repository and defines these helpers:
///
/// * `typed LINES` runs commands in a terminal of `$COLS` columns (80 by default) and prints the text that remains
///   visible.
/// * `raw LINES` prints everything that the commands send to the terminal.
/// * `when LINES` waits until the commands succeed.
const CASE_PRELUDE: &str = r#"exec 2>&1; unset ${!GIT_@} ${!MAKE@} MFLAGS
export LC_ALL=C GIT_{AUTHOR,COMMITTER}_NAME=a GIT_{AUTHOR,COMMITTER}_EMAIL=a@example.com
commit() { git add -A && git commit -qm c; }
raw() { SHELL=/bin/bash script -qec "stty cols ${COLS:-80}; $1" /dev/null; }
typed() { raw "$1" | sed 's/\r$//; s/.*\r\x1b\[K//'; }
when() { until eval "$1" > /dev/null 2>&1; do sleep 0.05; done; }
cd "$(mktemp -d -p "$HOME")" && git init -q shop 2> /dev/null && cd shop && echo x > README && commit || exit"#;

/// Returns `true` if `text` matches `pattern`, in which `{}` matches any part of a line.
fn matches_pattern(text: &str, pattern: &str) -> bool {
    let Some((first, rest)) = pattern.split_once("{}") else { return text == pattern };
    let Some(text) = text.strip_prefix(first) else { return false };
    (0..=text.find('\n').unwrap_or(text.len())).filter_map(|at| text.get(at..)).any(|text| matches_pattern(text, rest))
}

/// A simulated user machine. Dropping it stops its `remuda dev` and deletes its files.
#[derive(Debug)]
pub(crate) struct Machine {
    endpoints: String,
    environment: Vec<(&'static str, &'static str)>,
    dev: Option<Child>,
    directory: TempDir,
    _permit: Option<Permit>,
}

/// A background process that is stopped on drop.
#[derive(Debug)]
pub(crate) struct BackgroundProcess(Child);

impl Drop for BackgroundProcess {
    fn drop(&mut self) {
        let _ = signal(&self.0, Signal::TERM);
        let _ = end(&mut self.0, "a program beside the test");
    }
}

/// The exit status and captured output of a shell command.
#[derive(Debug)]
pub(crate) struct Output {
    pub(crate) status: ExitStatus,
    pub(crate) out: String,
    pub(crate) err: String,
}

impl Machine {
    /// Creates a machine with no cluster running.
    pub(crate) fn bare() -> Result<Self> {
        Self::with_permit(None)
    }

    fn with_permit(permit: Option<Permit>) -> Result<Self> {
        let directory = tempfile::Builder::new().prefix("remuda-everyday-").tempdir()?;
        std::fs::create_dir(directory.path().join("bin"))?;
        symlink(program::path(), directory.path().join("bin/remuda"))?;
        Ok(Self { endpoints: String::new(), environment: Vec::new(), dev: None, directory, _permit: permit })
    }

    /// Creates a machine and starts `remuda dev` on it with `extra_args`. The defaults are two workers and one replica,
    /// which starts faster than three.
    pub(crate) fn with_dev(extra_args: &[&str]) -> Result<Self> {
        Self::with_dev_in(&[], extra_args)
    }

    /// Creates a machine like [`Self::with_dev`], and sets the given environment variables for all its programs.
    pub(crate) fn with_dev_in(environment: &[(&'static str, &'static str)], extra_args: &[&str]) -> Result<Self> {
        let mut machine = Self::with_permit(Some(Permit::take()))?;
        machine.environment.extend(environment);
        machine.start_dev(extra_args)?;
        Ok(machine)
    }

    /// Starts `remuda dev` with its state in `dev`, and waits until it is ready.
    pub(crate) fn start_dev(&mut self, extra_args: &[&str]) -> Result<()> {
        let state = self.path("dev");
        let mut command = self.command("remuda");
        command.args(["dev", "--data-dir"]).arg(state);
        for (flag, value) in [("--base-port", "0"), ("--replicas", "1"), ("--workers", "2")] {
            if !extra_args.contains(&flag) {
                command.args([flag, value]);
            }
        }
        let log = File::create(self.path("dev.log"))?;
        let mut child = command.args(extra_args).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(log).spawn()?;
        let out = child.stdout.take().context("stdout was piped")?;
        self.dev = Some(child);
        let (sender, receiver) = std::sync::mpsc::channel();
        // Keep reading after `ready`, so that `remuda dev` never blocks on a full pipe.
        std::thread::spawn(move || {
            for line in BufReader::new(out).lines().map_while(Result::ok) {
                let _ = sender.send(line);
            }
        });
        let mut endpoints = Vec::new();
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            match receiver.recv_timeout(left).context("`remuda dev` does not become ready")?.as_str() {
                "ready" => break,
                endpoint => endpoints.push(endpoint.to_owned()),
            }
        }
        self.endpoints = endpoints.join(",");
        Ok(())
    }

    /// Stops `remuda dev` with SIGINT, as Ctrl-C would.
    pub(crate) fn stop_dev(&mut self) -> Result<()> {
        let mut dev = self.dev.take().context("`remuda dev` does not run")?;
        signal(&dev, Signal::INT)?;
        let status = end(&mut dev, "remuda dev")?;
        ensure!(status.success(), "`remuda dev` ended with {status}");
        Ok(())
    }

    /// Returns the path of `name` in this machine's home directory.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Returns the replicas' client endpoints in the format of `REMUDA_ENDPOINTS`.
    pub(crate) fn endpoints(&self) -> &str {
        &self.endpoints
    }

    /// Builds a command with this machine's home, `PATH` and endpoints.
    ///
    /// Signal handling is reset to the defaults, because running the tests under `nohup` or with `&` in a script leaves
    /// some signals ignored in all child processes.
    pub(crate) fn command(&self, program: &str) -> Command {
        let bin = self.path("bin");
        let path = std::env::var("PATH").unwrap_or_default();
        let program = if program == "remuda" { bin.join(program) } else { Path::new(program).to_owned() };
        let mut command = Command::new("env");
        command
            .arg("--default-signal=HUP,INT,QUIT")
            .arg(program)
            .env("PATH", format!("{}:{path}", bin.display()))
            .env("HOME", self.directory.path())
            .env_remove("XDG_STATE_HOME")
            .env_remove("XDG_CACHE_HOME")
            .env_remove("REMUDA_POOL")
            .env("NO_COLOR", "1")
            .envs(self.environment.iter().copied())
            .current_dir(self.directory.path());
        if !self.endpoints.is_empty() {
            command.env("REMUDA_ENDPOINTS", &self.endpoints);
        }
        command
    }

    /// Starts an agent in the background with the given settings file.
    pub(crate) fn agent(&self, settings: &str) -> Result<BackgroundProcess> {
        let mut command = self.command("remuda");
        command.args(["agent", "--config", settings]).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        Ok(BackgroundProcess(command.spawn()?))
    }

    /// Runs `lines` in bash and returns the exit status and output.
    pub(crate) fn types(&self, lines: &str) -> Result<Output> {
        let (out, err) = (tempfile::tempfile()?, tempfile::tempfile()?);
        let mut command = self.command("bash");
        command.args(["-c", lines]).stdin(Stdio::null()).stdout(out.try_clone()?).stderr(err.try_clone()?);
        let status = end(&mut command.process_group(0).spawn()?, lines)?;
        let text = |mut file: File| -> Result<String> {
            use std::io::{Read as _, Seek as _};
            let mut bytes = Vec::new();
            file.rewind()?;
            file.read_to_end(&mut bytes)?;
            Ok(String::from_utf8_lossy(&bytes).into_owned())
        };
        Ok(Output { status, out: text(out)?, err: text(err)? })
    }

    /// Runs `lines` in bash and returns their stdout. Fails unless they exit successfully.
    pub(crate) fn ok(&self, lines: &str) -> Result<String> {
        let said = self.types(lines)?;
        ensure!(said.status.success(), "{lines}: {said:?}");
        Ok(said.out)
    }

    /// Runs each `(name, script, expected output)` case in a new git repository that has one file, `README`.
    ///
    /// The combined stdout and stderr must match the expected output, in which `{}` matches any part of a line. All
    /// cases run even if one fails.
    pub(crate) fn shows(&self, cases: &[(&str, &str, &str)]) -> Result<()> {
        let mut failed = Vec::new();
        for (name, lines, expected) in cases {
            let said = self.types(&format!("{CASE_PRELUDE}\n{lines}"))?.out;
            if !matches_pattern(&said, expected) {
                failed.push(format!("{name}: it printed\n{said}\nand not\n{expected}"));
            }
        }
        ensure!(failed.is_empty(), "{}", failed.join("\n"));
        Ok(())
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        if let Some(dev) = &mut self.dev {
            let _ = signal(dev, Signal::TERM);
            let _ = end(dev, "remuda dev");
        }
        if std::thread::panicking() {
            eprintln!("{}", std::fs::read_to_string(self.path("dev.log")).unwrap_or_default());
        }
    }
}

/// Sends a signal to a child process.
pub(crate) fn signal(child: &Child, signal: Signal) -> Result<()> {
    Ok(kill_process(Pid::from_child(child), signal)?)
}

/// Waits for a child process to exit. On timeout, kills it and any process group that it leads, and fails.
pub(crate) fn end(child: &mut Child, name: &str) -> Result<ExitStatus> {
    let deadline = Instant::now() + TIMEOUT;
    while Instant::now() < deadline {
        if let Some(status) = child.try_wait()? {
            return Ok(status);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    let _ = kill_process_group(Pid::from_child(child), Signal::KILL);
    let _ = child.kill();
    child.wait()?;
    bail!("it does not end: {name}")
}

/// Polls `condition` until it returns `true`. On timeout, fails with the description `what`.
pub(crate) fn until(what: &str, mut condition: impl FnMut() -> Result<bool>) -> Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    while !condition()? {
        ensure!(Instant::now() < deadline, "timed out: {what}");
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}
