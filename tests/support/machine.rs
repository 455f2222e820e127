//! A fixture that simulates a user's machine, with `remuda` in `PATH`, a private home directory and optionally a
//! running `remuda dev`.

use std::ffi::OsString;
use std::fs::File;
use std::os::unix::fs::symlink;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use remuda_testbed::child::{self, Background};
use remuda_testbed::{Dev, Directory, wait};
use tempfile::NamedTempFile;

use super::{program, tools};

/// The timeout for any command or condition in a test.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// A simulated user machine. Dropping it stops its `remuda dev` and deletes its files.
#[derive(Debug)]
pub struct Machine {
    endpoints: String,
    environment: Vec<(String, OsString)>,
    /// How long each script may run.
    pub script_timeout: Duration,
    dev: Option<Dev>,
    /// The user's home directory.
    pub home: Directory,
}

/// The exit status and captured output of a shell command.
#[derive(Debug)]
pub struct Output {
    /// The shell's exit status.
    pub status: ExitStatus,
    /// The standard output.
    pub out: String,
    /// The standard error.
    pub err: String,
}

impl Machine {
    /// Creates a machine with no cluster running.
    pub fn bare() -> Result<Self> {
        let home = Directory::new("remuda-everyday-")?;
        std::fs::create_dir(home.path().join("bin"))?;
        symlink(program::path(), home.path().join("bin/remuda"))?;

        Ok(Self { endpoints: String::new(), environment: Vec::new(), script_timeout: TIMEOUT, dev: None, home })
    }

    /// Creates a machine and starts `remuda dev` on it. The defaults are two workers and one replica.
    pub fn with_dev(arguments: &[&str]) -> Result<Self> {
        Self::with_dev_in(&[], arguments)
    }

    /// Creates a machine like [`Self::with_dev`], and sets the given environment variables for all its programs.
    pub fn with_dev_in(environment: &[(&str, &str)], arguments: &[&str]) -> Result<Self> {
        let mut machine = Self::bare()?;
        for (name, value) in environment {
            machine.set_variable(name, value);
        }

        machine.start_dev(arguments)?;
        Ok(machine)
    }

    /// Sets an environment variable for the programs that start from now on.
    pub fn set_variable(&mut self, name: &str, value: impl Into<OsString>) {
        self.environment.push((name.to_owned(), value.into()));
    }

    /// Starts `remuda dev` with its state in `dev`, and waits until it is ready.
    pub fn start_dev(&mut self, arguments: &[&str]) -> Result<()> {
        let dev = Dev::start(self.command("remuda"), self.home.path(), arguments)?;
        self.endpoints = dev.endpoints.join(",");
        self.dev = Some(dev);
        Ok(())
    }

    /// Stops `remuda dev` with SIGINT, as Ctrl-C would.
    pub fn stop_dev(&mut self) -> Result<()> {
        self.dev.take().context("`remuda dev` is not running")?.stop()
    }

    /// Returns the path of `name` in this machine's home directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    /// Returns the replicas' client endpoints in the format of `REMUDA_ENDPOINTS`.
    pub fn endpoints(&self) -> &str {
        &self.endpoints
    }

    /// Builds a command with this machine's home, `PATH` and endpoints.
    ///
    /// Signal handling is reset to the defaults, because running the tests under `nohup` or with `&` in a script leaves
    /// some signals ignored in all child processes.
    pub fn command(&self, program: &str) -> Command {
        let bin = self.path("bin");
        let path = std::env::var("PATH").unwrap_or_default();
        let program = if program == "remuda" { bin.join(program) } else { Path::new(program).to_owned() };

        let mut command = Command::new("env");
        command
            .arg("--default-signal=HUP,INT,QUIT,TTIN,TTOU")
            .arg(program)
            .env("PATH", format!("{}:{path}", bin.display()))
            .env("HOME", self.home.path())
            .env_remove("XDG_STATE_HOME")
            .env_remove("XDG_CACHE_HOME")
            .env_remove("XDG_CONFIG_HOME")
            .env_remove("REMUDA_CLUSTER")
            .env_remove("REMUDA_POOL")
            .env("NO_COLOR", "1")
            .envs(self.environment.iter().cloned())
            .current_dir(self.home.path());
        if !self.endpoints.is_empty() {
            command.env("REMUDA_ENDPOINTS", &self.endpoints);
        }
        command
    }

    /// Returns `true` if jobs get their own namespaces on this machine. Otherwise it reports that the test is skipped.
    pub fn has_namespaces(&self) -> Result<bool> {
        let probe = "if [ $(id -u) = 0 ]; then unshare -mp true; else unshare -Urmp true; fi";
        let is_supported = self.types(probe)?.status.success();
        if !is_supported {
            tools::skip("this machine cannot create mount and process namespaces");
        }
        Ok(is_supported)
    }

    /// Starts an agent in the background with the given settings file.
    pub fn agent(&self, settings: &str) -> Result<Background> {
        let log = File::options().create(true).append(true).open(self.path("background-agents.log"))?;
        let mut command = self.command("remuda");
        command.args(["agent", "--config", settings]).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        Background::spawn(&mut command)
    }

    /// Runs `lines` in bash and returns the exit status and output.
    pub fn types(&self, lines: &str) -> Result<Output> {
        self.capture(self.command("bash").args(["-c", lines])).with_context(|| lines.to_owned())
    }

    /// Runs a command in its own process group, and returns its exit status and output.
    pub fn capture(&self, command: &mut Command) -> Result<Output> {
        // Unlike pipes, files can be read while a background process of the command still has them open.
        let stdout = NamedTempFile::new()?;
        let stderr = NamedTempFile::new()?;
        let append_to = |file: &NamedTempFile| File::options().append(true).open(file);
        command.stdin(Stdio::null()).stdout(append_to(&stdout)?).stderr(append_to(&stderr)?).process_group(0);
        let status = child::wait_or_stop(&mut command.spawn()?, self.script_timeout);

        let out = String::from_utf8_lossy(&std::fs::read(stdout)?).into_owned();
        let err = String::from_utf8_lossy(&std::fs::read(stderr)?).into_owned();
        let status = status.with_context(|| format!("the output so far:\n{out}{err}"))?;
        Ok(Output { status, out, err })
    }

    /// Runs `lines` in bash and returns their stdout. Fails unless they exit successfully.
    pub fn ok(&self, lines: &str) -> Result<String> {
        let output = self.types(lines)?;
        ensure!(output.status.success(), "{lines}: {output:?}");
        Ok(output.out)
    }
}

/// Waits for a child process to exit. On timeout, stops it and any process group that it leads, and fails.
pub fn end(child: &mut Child, name: &str) -> Result<ExitStatus> {
    child::wait_or_stop(child, TIMEOUT).with_context(|| name.to_owned())
}

/// Polls `condition` until it returns `true`. Fails at its first error, or on timeout with the description `what`.
pub fn until(what: &str, mut condition: impl FnMut() -> Result<bool>) -> Result<()> {
    wait::until(what, TIMEOUT, || Ok(condition().map(|holds| holds.then_some(())).transpose()))?
}
