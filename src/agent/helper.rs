//! The entry point of the helper processes that the agent starts.
//!
//! A helper supervises a job, acts as the init process of a job's namespaces, or joins a cgroup or session and then
//! executes another command. The launcher chooses its program and arguments (see `sandbox::Launcher`).

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::sync::Arc;

use remuda_daemon::log;
use rustix::io::Errno;
use rustix::process::{Pid, Signal, WaitOptions};

use crate::images::{download, unpack};
use crate::os::cgroup::Cgroup;
use crate::os::inherited::reset_priorities_and_limits;
use crate::os::signals::catch_ignored_signals;
use crate::os::subreaper;
use crate::sandbox::{
    EXIT_NOT_EXECUTABLE, EXIT_NOT_FOUND, HIDDEN, HelperTask, SOURCES_HASH, interpreter, kill_user, root, trial,
};
use crate::{sandbox, supervisor, transfer};

/// Runs the helper task given on the command line. Call this when the first argument is [`HIDDEN`], before starting any
/// threads.
pub fn supervisor_main() -> ExitCode {
    run_helper_task(&std::env::args_os().collect::<Vec<_>>(), None)
}

/// Runs the helper task given on the command line, like [`supervisor_main`], but can also run the image downloader. The
/// agent starts the downloader from its own executable, so that the supervisor's executable needs no HTTP client.
pub fn helper_main() -> ExitCode {
    let is_downloader = std::env::args_os().nth(2).is_some_and(|argument| argument == download::DOWNLOADER_ARGUMENT);
    if is_downloader && std::env::args_os().len() == 3 { download::downloader_main() } else { supervisor_main() }
}

/// The environment for a command, or `None` to inherit this process's environment.
type Env<'a> = Option<&'a BTreeMap<String, String>>;

/// Runs the task of this helper process, which the last command-line argument describes in JSON.
fn run_helper_task(arguments: &[OsString], env: Env<'_>) -> ExitCode {
    let command_arguments = |count| command_arguments(arguments, count);
    match arguments.last().and_then(|last| last.to_str()).map(serde_json::from_str) {
        Some(Ok(HelperTask::Compare { sources })) => ExitCode::from(u8::from(sources != SOURCES_HASH)),
        Some(Ok(HelperTask::Supervise { folder: directory, lease })) => {
            reset_priorities_and_limits();
            supervisor::supervise(&directory, &lease)
        }
        Some(Ok(HelperTask::Init {})) => sandbox::init_process_main(),
        Some(Ok(HelperTask::Try { spec })) => trial::containment_trial_main(&spec),
        Some(Ok(HelperTask::Sweep { uid })) => kill_user::kill_user_processes_main(uid),
        Some(Ok(HelperTask::Enter { group, subreaper_record, words: count })) => {
            run_in_boundary(group, subreaper_record, &command_arguments(count))
        }
        Some(Ok(HelperTask::AtTerminal { words: count })) => {
            with_controlling_terminal(|| exec_command(&command_arguments(count), env))
        }
        Some(Ok(HelperTask::AsJob { words: count, copy })) => {
            let arguments: Vec<OsString> =
                command_arguments(count).iter().map(|word| transfer::decode_argument(word)).collect();
            copy.map_or_else(|| exec_command(&arguments, env), |task| transfer::run(task, &arguments))
        }
        Some(Ok(HelperTask::InPlace {})) => match sandbox::wait_and_enter_sandbox() {
            Ok(spec) => {
                let arguments = spec.command.iter().map(OsString::from).collect::<Vec<_>>();
                let env = Some(&spec.env);
                let work =
                    || if spec.is_own { run_helper_task(&arguments, env) } else { exec_command(&arguments, env) };
                if spec.terminal { with_controlling_terminal(work) } else { work() }
            }
            Err(error) => {
                log::say(&format!("cannot enter the job's environment: {error}"));
                ExitCode::from(EXIT_NOT_EXECUTABLE)
            }
        },
        Some(Ok(HelperTask::MakeRoot { folder: directory, group })) => {
            reset_priorities_and_limits();
            root::create_root_main(&directory, &group)
        }
        Some(Ok(HelperTask::HoldNamespaces { owner, processes, network })) => {
            root::hold_namespaces(owner, processes, network)
        }
        Some(Ok(HelperTask::KeepNetwork(spec))) => sandbox::private_network::keeper_main(&spec),
        Some(Ok(HelperTask::FirstOfRoot {})) => root::root_init_main(),
        Some(Ok(HelperTask::UnpackLayer { directory })) => unpack::unpacker_main(&directory),
        Some(Ok(HelperTask::ExtractLayer { user_namespace })) => unpack::extractor_main(&user_namespace),
        Some(Err(_)) | None => {
            log::say(&format!("{HIDDEN} is an internal option that only the remuda agent may use"));
            ExitCode::from(2)
        }
    }
}

/// Extracts the command to run from a helper process's `arguments`. It consists of the `count` arguments before the
/// last one, which describes the helper's task.
fn command_arguments(arguments: &[OsString], count: usize) -> Vec<OsString> {
    let task = arguments.len().saturating_sub(1);
    arguments[task.saturating_sub(count)..task].to_vec()
}

/// Starts a new session with standard output as its controlling terminal, and then runs `work`. Fails if this process
/// leads a process group.
fn with_controlling_terminal(work: impl FnOnce() -> ExitCode) -> ExitCode {
    let terminal = rustix::stdio::stdout();
    if let Err(error) = rustix::process::setsid().and_then(|_| rustix::process::ioctl_tiocsctty(terminal)) {
        log::say(&format!("cannot attach to the terminal: {error}"));
        return ExitCode::from(EXIT_NOT_EXECUTABLE);
    }
    work()
}

fn run_in_boundary(group: Option<PathBuf>, subreaper_record: Option<PathBuf>, command: &[OsString]) -> ExitCode {
    // This fails for a process group leader, which does not need a new session.
    let _ = rustix::process::setsid();
    reset_priorities_and_limits();
    if let Some(group) = group
        && let Err(error) = Cgroup::at(group.clone()).enter()
    {
        log::say(&format!("{}: {error}", group.display()));
        return ExitCode::from(EXIT_NOT_EXECUTABLE);
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build();
    // Undo inherited ignored signals, so that the command can be stopped when it times out.
    if let Err(error) = runtime.and_then(|runtime| runtime.block_on(async { catch_ignored_signals() })) {
        log::say(&format!("cannot reset ignored signals: {error}"));
    }

    match (subreaper_record, command.split_first()) {
        (Some(record), Some((program, arguments))) => match run_as_subreaper(&record, program, arguments) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => report_start_failure(&error, program, None),
        },
        _ => exec_command(command, None),
    }
}

/// Runs a command as a child, and adopts its orphans until none is left. Writes the command's wait status to standard
/// input, which is a socket to the agent.
fn run_as_subreaper(record_prefix: &Path, program: &OsStr, arguments: &[OsString]) -> io::Result<()> {
    // The boundary must survive a signal that is sent to all of the agent's processes.
    for signal in [Signal::HUP, Signal::INT, Signal::TERM] {
        signal_hook::flag::register(signal.as_raw(), Arc::default())?;
    }
    let _ = rustix::process::set_child_subreaper(Some(rustix::process::getpid()));
    // A hook must run even on a full disk. The agent that started it needs no record.
    let _record = subreaper::OwnRecord::create(record_prefix);

    // Setting the group ID makes the standard library use `execvp`, which also runs a script that has no `#!` line.
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::null()).process_group(0).gid(rustix::process::getegid().as_raw());
    let main = Pid::from_child(&command.spawn()?);

    loop {
        match rustix::process::wait(WaitOptions::empty()) {
            Ok(Some((pid, status))) if pid == main => {
                // This fails if the agent has died.
                let _ = rustix::io::write(rustix::stdio::stdin(), &status.as_raw().to_be_bytes());
            }
            Ok(_) | Err(Errno::INTR) => {}
            Err(_) => return Ok(()),
        }
    }
}

fn exec_command(command: &[OsString], env: Env<'_>) -> ExitCode {
    let Some((program, arguments)) = command.split_first() else {
        log::say("no command");
        return ExitCode::from(EXIT_NOT_FOUND);
    };
    let mut command = Command::new(program);
    if let Some(env) = env {
        command.env_clear().envs(env);
    }
    report_start_failure(&command.args(arguments).exec(), program, env)
}

/// Says why `program` could not be executed, and returns the exit code that a shell would use.
fn report_start_failure(error: &io::Error, program: &OsStr, env: Env<'_>) -> ExitCode {
    let search_path = env.map_or_else(|| std::env::var_os("PATH"), |env| env.get("PATH").map(OsString::from));
    match interpreter::explain_missing_interpreter(error, program, search_path.as_deref(), Path::new(".")) {
        Some(explanation) => log::say(&format!("{} {explanation}", program.display())),
        None => log::say(&format!("{}: {error}", program.display())),
    }
    ExitCode::from(if error.kind() == io::ErrorKind::NotFound { EXIT_NOT_FOUND } else { EXIT_NOT_EXECUTABLE })
}
