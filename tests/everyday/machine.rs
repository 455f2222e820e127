//! A machine with Remuda on it: `remuda` in PATH, a home of its own, and, if wanted, `remuda dev` running.
//!
//! Never here: what is typed.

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

/// Longer than any command may take that a test types.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);
/// Between two looks at a condition.
const LOOK: Duration = Duration::from_millis(20);

/// Begins a case of [`Machine::shows`]. `typed LINES` types them at a terminal of `$COLS` columns, else 80, and prints what stays to be
/// seen there; `raw LINES` all that is sent to it. `when LINES` waits until they succeed.
const PROJECT: &str = r#"exec 2>&1; unset ${!GIT_@} ${!MAKE@} MFLAGS
export LC_ALL=C GIT_{AUTHOR,COMMITTER}_NAME=a GIT_{AUTHOR,COMMITTER}_EMAIL=a@example.com
commit() { git add -A && git commit -qm c; }
raw() { SHELL=/bin/bash script -qec "stty cols ${COLS:-80}; $1" /dev/null; }
typed() { raw "$1" | sed 's/\r$//; s/.*\r\x1b\[K//'; }
when() { until eval "$1" > /dev/null 2>&1; do sleep 0.05; done; }
cd "$(mktemp -d -p "$HOME")" && git init -q shop 2> /dev/null && cd shop && echo x > README && commit || exit"#;

/// Whether a text is this one, in which `{}` stands for any part of a line.
fn fits(text: &str, pattern: &str) -> bool {
    let Some((first, rest)) = pattern.split_once("{}") else { return text == pattern };
    let Some(text) = text.strip_prefix(first) else { return false };
    (0..=text.find('\n').unwrap_or(text.len())).filter_map(|at| text.get(at..)).any(|text| fits(text, rest))
}

/// The machine. What runs on it ends with it.
#[derive(Debug)]
pub(crate) struct Machine {
    endpoints: String,
    environment: Vec<(&'static str, &'static str)>,
    dev: Option<Child>,
    folder: TempDir,
    _permit: Option<Permit>,
}

/// A program that runs beside the test, until this is dropped.
#[derive(Debug)]
pub(crate) struct Beside(Child);

impl Drop for Beside {
    fn drop(&mut self) {
        let _ = signal(&self.0, Signal::TERM);
        let _ = end(&mut self.0, "a program beside the test");
    }
}

/// What came of a command.
#[derive(Debug)]
pub(crate) struct Output {
    pub(crate) status: ExitStatus,
    pub(crate) out: String,
    pub(crate) err: String,
}

impl Machine {
    /// One on which nothing runs yet.
    pub(crate) fn bare() -> Result<Self> {
        Self::with(None)
    }

    fn with(permit: Option<Permit>) -> Result<Self> {
        let folder = tempfile::Builder::new().prefix("remuda-everyday-").tempdir()?;
        std::fs::create_dir(folder.path().join("bin"))?;
        symlink(program::path(), folder.path().join("bin/remuda"))?;
        Ok(Self { endpoints: String::new(), environment: Vec::new(), dev: None, folder, _permit: permit })
    }

    /// One where `remuda dev` with these words is ready: one replica, which is there sooner than three, and two workers unless
    /// they say otherwise.
    pub(crate) fn with_dev(more: &[&str]) -> Result<Self> {
        Self::with_dev_in(&[], more)
    }

    /// The same, where all programs have these variables.
    pub(crate) fn with_dev_in(environment: &[(&'static str, &'static str)], more: &[&str]) -> Result<Self> {
        let mut machine = Self::with(Some(Permit::take()))?;
        machine.environment.extend(environment);
        machine.start_dev(more)?;
        Ok(machine)
    }

    /// Starts `remuda dev` with its state in `dev`, and waits until it is ready.
    pub(crate) fn start_dev(&mut self, more: &[&str]) -> Result<()> {
        let state = self.path("dev");
        let mut command = self.command("remuda");
        command.args(["dev", "--data-dir"]).arg(state);
        for (flag, value) in [("--base-port", "0"), ("--replicas", "1"), ("--workers", "2")] {
            if !more.contains(&flag) {
                command.args([flag, value]);
            }
        }
        let log = File::create(self.path("dev.log"))?;
        let mut child = command.args(more).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(log).spawn()?;
        let out = child.stdout.take().context("stdout was piped")?;
        self.dev = Some(child);
        let (found, said) = std::sync::mpsc::channel();
        // Reads on after it is ready, so that `remuda dev` never waits for its reader.
        std::thread::spawn(move || {
            for line in BufReader::new(out).lines().map_while(Result::ok) {
                let _ = found.send(line);
            }
        });
        let mut endpoints = Vec::new();
        let until = Instant::now() + PATIENCE;
        loop {
            let left = until.saturating_duration_since(Instant::now());
            match said.recv_timeout(left).context("`remuda dev` does not become ready")?.as_str() {
                "ready" => break,
                endpoint => endpoints.push(endpoint.to_owned()),
            }
        }
        self.endpoints = endpoints.join(",");
        Ok(())
    }

    /// Ends `remuda dev` as Ctrl-C does.
    pub(crate) fn stop_dev(&mut self) -> Result<()> {
        let mut dev = self.dev.take().context("`remuda dev` does not run")?;
        signal(&dev, Signal::INT)?;
        let status = end(&mut dev, "remuda dev")?;
        ensure!(status.success(), "`remuda dev` ended with {status}");
        Ok(())
    }

    /// A file or folder of this machine.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// The endpoints of its replicas, as REMUDA_ENDPOINTS takes them.
    pub(crate) fn endpoints(&self) -> &str {
        &self.endpoints
    }

    /// A program with this machine's home, PATH and endpoints. It heeds signals as at a terminal, also where the tests themselves run
    /// under `nohup` or with `&` in a script, which leaves them ignored in all that is started from there.
    pub(crate) fn command(&self, program: &str) -> Command {
        let bin = self.path("bin");
        let path = std::env::var("PATH").unwrap_or_default();
        let program = if program == "remuda" { bin.join(program) } else { Path::new(program).to_owned() };
        let mut command = Command::new("env");
        command
            .arg("--default-signal=HUP,INT,QUIT")
            .arg(program)
            .env("PATH", format!("{}:{path}", bin.display()))
            .env("HOME", self.folder.path())
            .env_remove("XDG_STATE_HOME")
            .env_remove("XDG_CACHE_HOME")
            .env_remove("REMUDA_POOL")
            .env("NO_COLOR", "1")
            .envs(self.environment.iter().copied())
            .current_dir(self.folder.path());
        if !self.endpoints.is_empty() {
            command.env("REMUDA_ENDPOINTS", &self.endpoints);
        }
        command
    }

    /// An agent with the settings of this file.
    pub(crate) fn agent(&self, settings: &str) -> Result<Beside> {
        let mut command = self.command("remuda");
        command.args(["agent", "--config", settings]).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        Ok(Beside(command.spawn()?))
    }

    /// Types lines into bash and waits for their end.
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

    /// Types lines that must succeed; what they printed.
    pub(crate) fn ok(&self, lines: &str) -> Result<String> {
        let said = self.types(lines)?;
        ensure!(said.status.success(), "{lines}: {said:?}");
        Ok(said.out)
    }

    /// Types the lines of each case in a new git repository with one file, `README`. Output and error together must be the case's
    /// text, where `{}` stands for any part of a line. All cases are tried.
    pub(crate) fn shows(&self, cases: &[(&str, &str, &str)]) -> Result<()> {
        let mut failed = Vec::new();
        for (name, lines, expected) in cases {
            let said = self.types(&format!("{PROJECT}\n{lines}"))?.out;
            if !fits(&said, expected) {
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

/// Sends a signal to a child.
pub(crate) fn signal(child: &Child, signal: Signal) -> Result<()> {
    Ok(kill_process(Pid::from_child(child), signal)?)
}

/// Waits for a child's end; one that takes too long is killed, with its process group if it leads one.
pub(crate) fn end(child: &mut Child, name: &str) -> Result<ExitStatus> {
    let until = Instant::now() + PATIENCE;
    while Instant::now() < until {
        if let Some(status) = child.try_wait()? {
            return Ok(status);
        }
        std::thread::sleep(LOOK);
    }
    let _ = kill_process_group(Pid::from_child(child), Signal::KILL);
    let _ = child.kill();
    child.wait()?;
    bail!("it does not end: {name}")
}

/// Waits until a condition holds.
pub(crate) fn until(what: &str, mut holds: impl FnMut() -> Result<bool>) -> Result<()> {
    let until = Instant::now() + PATIENCE;
    while !holds()? {
        ensure!(Instant::now() < until, "timed out: {what}");
        std::thread::sleep(LOOK);
    }
    Ok(())
}
