//! Calls the provider, an external program that creates, lists and deletes cloud machines. It speaks version 0.1.0 of
//! the external provider protocol of GARM (GitHub Actions Runner Manager).
//!
//! The command and its arguments are environment variables, a new machine is described on standard input, and results
//! are JSON on standard output. Errors are logged in full, and returned as summaries.

use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use remuda_client::Login;
use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::{Child, Command};

use crate::diagnosis::log_and_summarize;
use crate::machine::{Machine, Status};

/// The longest time for listing machines, during which the controller does nothing else.
const MAX_LIST_TIMEOUT: Duration = Duration::from_secs(120);
/// How long to keep reading after the provider has exited. A process that it started may hold its output open.
const OUTPUT_GRACE: Duration = Duration::from_secs(1);
/// The maximum size of each of the provider's output streams.
const MAX_OUTPUT_BYTES: u64 = 64 << 20;
/// The exit status with which a provider says that a machine does not exist.
const EXIT_NOT_FOUND: i32 = 30;
/// The exit status with which a provider says that a machine already exists.
const EXIT_DUPLICATE: i32 = 31;

/// A provider program and its settings.
#[derive(Debug)]
pub struct Provider {
    /// The program to run.
    pub program: PathBuf,
    /// The program's configuration file.
    pub config: PathBuf,
    /// The time after which a call counts as failed.
    pub timeout: Duration,
}

/// The exit status and output of a call.
struct Output {
    status: ExitStatus,
    stdout: Vec<u8>,
    stderr: Vec<u8>,
}

/// A running provider. Dropping it before it has exited kills its process group.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        if let Some(group) = self.0.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)) {
            // The group may have just ended.
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}

impl Provider {
    /// Asks the provider for the machines that were created under `fleet_id`, which identifies one pool of one cluster.
    pub(crate) async fn list(&self, fleet_id: &str) -> Result<Vec<Machine>, String> {
        let command = self.command("ListInstances", fleet_id);
        let output = run(command, Vec::new(), self.timeout.min(MAX_LIST_TIMEOUT)).await;
        let machines = output.and_then(Output::into_stdout).and_then(|stdout| parse_machines(&stdout));
        machines.map_err(|problem| log_and_summarize("cannot list machines", &problem))
    }

    /// Creates the machine that `parameters` describe. After an error, the machine may exist all the same.
    pub(crate) async fn create(&self, fleet_id: &str, parameters: &Value) -> Result<(), String> {
        let output = run(self.command("CreateInstance", fleet_id), parameters.to_string().into(), self.timeout).await;
        let checked = output.and_then(Output::into_stdout).and_then(|stdout| {
            let machine: Machine = serde_json::from_slice(&stdout).map_err(|error| invalid_output(&error))?;
            match machine.fault() {
                Some(fault) => Err(fault),
                None if machine.id().is_empty() => Err(invalid_output(&"it names no machine")),
                None => Ok(()),
            }
        });
        checked.map_err(|problem| log_and_summarize("cannot create a machine", &problem))
    }

    /// Deletes a machine. It is not an error if the machine is already gone.
    pub(crate) async fn delete(&self, fleet_id: &str, machine: &Machine) -> Result<(), String> {
        let mut command = self.command("DeleteInstance", fleet_id);
        command.env("GARM_INSTANCE_ID", machine.id());
        let deleted = match run(command, Vec::new(), self.timeout).await {
            Ok(output) if output.status.code() == Some(EXIT_NOT_FOUND) => Ok(()),
            output => output.and_then(Output::into_stdout).map(drop),
        };
        deleted.map_err(|problem| log_and_summarize(&format!("cannot delete {}", machine.name), &problem))
    }

    fn command(&self, verb: &str, fleet_id: &str) -> Command {
        let mut command = Command::new(&self.program);
        // The providers for EC2, Azure and GCP list machines by the pool's ID alone, so that must identify the cluster
        // too.
        command.envs([("GARM_CONTROLLER_ID", fleet_id), ("GARM_POOL_ID", fleet_id), ("GARM_COMMAND", verb)]);
        command.env("GARM_INTERFACE_VERSION", "v0.1.0").env("GARM_PROVIDER_CONFIG_FILE", &self.config);
        for variable in Login::CONFLICTING_VARIABLES.into_iter().chain([Login::VARIABLE, Login::PROXY_VARIABLE]) {
            command.env_remove(variable);
        }
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).process_group(0);
        command
    }
}

impl Output {
    /// Returns the provider program's standard output if it succeeded. Otherwise returns an error message that consists
    /// of its standard error and any machine fault that it reported.
    fn into_stdout(self) -> Result<Vec<u8>, String> {
        if self.status.success() {
            return Ok(self.stdout);
        }

        let fault = serde_json::from_slice::<Machine>(&self.stdout).ok().and_then(|machine| machine.fault());
        let text = format!("{}\n{}", String::from_utf8_lossy(&self.stderr).trim(), fault.unwrap_or_default());
        Err(match text.trim() {
            "" if self.status.code() == Some(EXIT_DUPLICATE) => "a machine of this name already exists".to_owned(),
            "" => format!("the provider ended with {}", self.status),
            text => text.to_owned(),
        })
    }
}

async fn run(mut command: Command, input: Vec<u8>, timeout: Duration) -> Result<Output, String> {
    let spawned = command.spawn();
    let program = command.as_std().get_program().display();
    let mut child = Running(spawned.map_err(|error| format!("cannot start {program}: {error}"))?);
    let streams = (child.0.stdin.take(), child.0.stdout.take(), child.0.stderr.take());
    let (Some(mut stdin), Some(stdout_pipe), Some(stderr_pipe)) = streams else {
        unreachable!("all streams are piped")
    };

    let mut stdout = Vec::new();
    let mut stderr = Vec::new();
    let call = async {
        let write = async move {
            // A provider that does not read its input fails by itself, or does not need it.
            let _ = stdin.write_all(&input).await;
            Ok(())
        };
        let transfer =
            async { tokio::try_join!(write, read(stdout_pipe, &mut stdout), read(stderr_pipe, &mut stderr)) };
        let mut transfer = std::pin::pin!(transfer);

        let status = tokio::select! {
            transferred = &mut transfer => {
                transferred?;
                child.0.wait().await
            }
            status = child.0.wait() => {
                tokio::time::timeout(OUTPUT_GRACE, transfer).await.ok().transpose()?;
                status
            }
        };
        status.map_err(|error| format!("cannot wait for the provider: {error}"))
    };

    let timed_out = |_| format!("the provider did not finish within {}", humantime::format_duration(timeout));
    let status = tokio::time::timeout(timeout, call).await.map_err(timed_out)??;
    Ok(Output { status, stdout, stderr })
}

async fn read(pipe: impl AsyncRead + Unpin, buffer: &mut Vec<u8>) -> Result<(), String> {
    let mut pipe = pipe.take(MAX_OUTPUT_BYTES);
    while pipe.read_buf(buffer).await.map_err(|error| format!("cannot read the provider's output: {error}"))? > 0 {}
    if pipe.limit() == 0 { Err(format!("the provider printed {} MiB or more", MAX_OUTPUT_BYTES >> 20)) } else { Ok(()) }
}

fn parse_machines(stdout: &[u8]) -> Result<Vec<Machine>, String> {
    // Go writes an empty list as `null`.
    let machines: Option<Vec<Machine>> = serde_json::from_slice(stdout).map_err(|error| invalid_output(&error))?;
    let mut machines = machines.unwrap_or_default();
    if machines.iter().any(|machine| machine.id().is_empty()) {
        return Err(invalid_output(&"a machine has neither a name nor an ID"));
    }
    machines.retain(|machine| machine.status != Status::Deleted);
    Ok(machines)
}

fn invalid_output(problem: &dyn std::fmt::Display) -> String {
    format!("the provider's output is invalid: {problem}")
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn run_script(script: &str, timeout: Duration) -> Result<Vec<u8>, String> {
        let provider = Provider { program: "sh".into(), config: "/dev/null".into(), timeout };
        let mut command = provider.command("CreateInstance", "fleet");
        command.args(["-c", script]);
        run(command, vec![b'x'; 1 << 20], timeout).await?.into_stdout()
    }

    #[tokio::test]
    async fn each_way_of_failing_has_a_clear_error() {
        let minute = Duration::from_secs(60);
        for (script, timeout, expected) in [
            ("echo noise >&2; echo 'quota exceeded' >&2; echo >&2; exit 1", minute, "noise\nquota exceeded"),
            (r#"echo '{"status": "error", "provider_fault": "no disk"}'; exit 1"#, minute, "no disk"),
            ("exit 31", minute, "a machine of this name already exists"),
            ("exit 3", minute, "the provider ended with exit status: 3"),
            ("sleep 60", Duration::from_millis(50), "the provider did not finish within 50ms"),
            ("exec cat /dev/zero", minute, "the provider printed 64 MiB or more"),
        ] {
            assert_eq!(run_script(script, timeout).await.unwrap_err(), expected);
        }
    }

    #[tokio::test]
    async fn a_process_that_the_provider_leaves_behind_does_not_hold_up_the_call() {
        let stdout = run_script("sleep 100 & echo $! $GARM_POOL_ID $(wc -c)", Duration::from_secs(60)).await.unwrap();
        let stdout = String::from_utf8(stdout).unwrap();
        let (pid, rest) = stdout.split_once(' ').unwrap();
        rustix::process::kill_process(Pid::from_raw(pid.parse().unwrap()).unwrap(), Signal::KILL).unwrap();
        assert_eq!(rest, "fleet 1048576\n");
    }

    #[test]
    fn only_a_list_of_machines_is_a_listing() {
        for nonsense in ["", "hello", "{}", "[1]", "[{}]", r#"[{"name": 7}]"#, r#"[{"name": "a"}"#, "[] []"] {
            assert!(parse_machines(nonsense.as_bytes()).is_err(), "{nonsense}");
        }
        assert_eq!(parse_machines(b"null"), Ok(Vec::new()));
        let listed =
            parse_machines(br#"[{"name": "a", "os_type": "linux"}, {"name": "b", "status": "deleted"}]"#).unwrap();
        assert_eq!(listed.iter().map(Machine::id).collect::<Vec<_>>(), ["a"]);
    }

    #[test]
    fn every_status_and_fault_is_understood() {
        let parse =
            |fields: &str| parse_machines(format!(r#"[{{"name": "a", {fields}}}]"#).as_bytes()).unwrap().remove(0);
        for (expected, words) in [
            (Status::Alive, &["running", "creating", "pending_create", "unknown", "", "new"][..]),
            (Status::Deleting, &["deleting", "pending_delete", "pending_force_delete"]),
            (Status::Stopped, &["stopped"]),
        ] {
            for word in words {
                let machine = parse(&format!(r#""status": "{word}""#));
                assert_eq!((machine.status, machine.fault()), (expected, None), "{word}");
            }
        }

        for (fault, expected) in [
            (r#""bm8gZGlzaw==""#, "no disk"),
            (r#""no disk""#, "no disk"),
            ("null", "the provider reports the status `error`"),
        ] {
            assert_eq!(parse(&format!(r#""status": "error", "provider_fault": {fault}"#)).fault().unwrap(), expected);
        }
    }
}
