//! Detects which kinds of job isolation a host supports, by trying them.
//!
//! A helper process contains itself exactly as a job would, and then executes an impossible path, one below a regular
//! file. The kernel only fails that with ENOTDIR if every earlier step succeeded, so nothing is ever run.
//!
//! # Invariants
//!
//! * A kind of containment is only used if its trial succeeded.

use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{ExitCode, Stdio};
use std::{fmt, fs, io};

use remuda_daemon::io_errors::ignore_not_found;
use remuda_daemon::log;
use rustix::io::Errno;
use rustix::process::Signal;

use super::job_process::{Containment, JobPipes, ProcessSpec, SpawnError};
use super::view::{FilesystemView, PRIVATE_DIRECTORIES};
use crate::sandbox::{HelperTask, Launcher};

/// The program path used to test job isolation without running anything. Executing it always fails with ENOTDIR. No
/// step of the sandbox's setup returns that error, so it proves that the setup succeeded.
const UNEXECUTABLE_PROGRAM_PATH: &str = "/dev/null/program";
/// The exit code of a test of job isolation that failed for a transient reason.
const TRANSIENT_EXIT_CODE: u8 = 75;

/// Tests whether a job can be isolated with this user and with or without namespaces, using scratch space in the
/// agent's `state` directory. The error says what this host does not support.
pub(crate) fn try_containment(launcher: &Launcher, state: &Path, uid: Option<u32>, namespaces: bool) -> io::Result<()> {
    let scratch = state.join("trial");
    // An agent that crashed during a trial may have left the directory behind.
    let clear = || ignore_not_found(fs::remove_dir_all(&scratch));
    clear()?;

    let tried = create_scratch_directories(&scratch, uid).and_then(|work| {
        let hidden = state.to_path_buf();
        let shown = vec![work.clone()];
        let view = FilesystemView {
            hidden,
            shown,
            private: scratch.join("private"),
            home: work.clone(),
            ..FilesystemView::default()
        };
        let view = namespaces.then_some(view);
        let containment = Containment { uid, privileges: true, view, ..Containment::default() };
        let command = vec![UNEXECUTABLE_PROGRAM_PATH.to_owned()];
        let spec = ProcessSpec { command, work, containment, ..ProcessSpec::default() };

        let mut tried = launcher.command(&HelperTask::Try { spec: Box::new(spec) })?;
        let output = tried.current_dir("/").stdin(Stdio::null()).stdout(Stdio::null()).output()?;
        let message = format!("{} ({})", String::from_utf8_lossy(&output.stderr).trim(), output.status);
        let was_killed = output.status.signal() == Some(Signal::KILL.as_raw());
        match output.status.code() {
            Some(0) => Ok(()),
            Some(code) if code == i32::from(TRANSIENT_EXIT_CODE) => {
                Err(io::Error::new(io::ErrorKind::Interrupted, message))
            }
            None if was_killed => Err(io::Error::new(io::ErrorKind::Interrupted, message)),
            Some(_) | None => Err(io::Error::other(message)),
        }
    });

    clear().and(tried)
}

fn create_scratch_directories(scratch: &Path, uid: Option<u32>) -> io::Result<PathBuf> {
    let work = scratch.join("work");
    fs::create_dir_all(&work)?;
    for (_, name) in PRIVATE_DIRECTORIES {
        let directory = scratch.join("private").join(name);
        fs::create_dir_all(&directory)?;
        // Set the owner as for a real job. With a restrictive umask and a state directory under /tmp, every other path
        // goes through this one.
        super::chown_to_job_user(&directory, uid)?;
    }
    if uid.is_some() {
        super::make_traversable(scratch)?;
    }
    super::chown_to_job_user(&work, uid)?;
    Ok(work)
}

/// Runs in a helper process, and tests whether the isolation settings in `spec` can be applied on this host.
pub(crate) fn containment_trial_main(spec: &ProcessSpec) -> ExitCode {
    let null = || io::Result::Ok(fs::OpenOptions::new().write(true).open("/dev/null")?.into());
    let pipes = null().and_then(|stdout| Ok(JobPipes { stdin: None, stdout, stderr: null()? }));
    match pipes.map_err(SpawnError::Containment).and_then(|pipes| super::start_job_process(spec, pipes)) {
        Err(SpawnError::Command(error)) if error.raw_os_error() == Some(Errno::NOTDIR.raw_os_error()) => {
            ExitCode::SUCCESS
        }
        Err(SpawnError::Command(error)) => {
            report_failure(&format!("as another user: {error}"), is_transient_error(&error))
        }
        Err(SpawnError::Containment(error)) => report_failure(&error.to_string(), is_transient_error(&error)),
        Ok(_) | Err(SpawnError::MissingInterpreter(_)) => {
            report_failure("the job isolation test unexpectedly executed a path that should not exist", false)
        }
    }
}

fn report_failure(message: &str, is_transient: bool) -> ExitCode {
    log::say(message);
    if is_transient { ExitCode::from(TRANSIENT_EXIT_CODE) } else { ExitCode::FAILURE }
}

/// Returns `true` if an error may be transient, such as a lack of memory, processes or file descriptors. ENOSPC does
/// not count, because it also means that namespaces are disabled.
pub(crate) fn is_transient_error(error: &io::Error) -> bool {
    use io::ErrorKind::{Interrupted, OutOfMemory, TimedOut, WouldBlock};
    let errno = error.raw_os_error().map(Errno::from_raw_os_error);
    matches!(error.kind(), Interrupted | OutOfMemory | TimedOut | WouldBlock)
        || matches!(errno, Some(Errno::MFILE | Errno::NFILE))
}

/// Prefixes an error with the attempted operation. That loses the OS error number, so transient errors are marked with
/// the kind `Interrupted`.
pub(super) fn with_context(what: impl fmt::Display, error: &io::Error) -> io::Error {
    let kind = if is_transient_error(error) { io::ErrorKind::Interrupted } else { error.kind() };
    io::Error::new(kind, format!("{what}: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_resource_shortages_count_as_transient() {
        let is_transient = |errno: Errno| {
            let error = io::Error::from(errno);
            assert_eq!(is_transient_error(&with_context("open /", &error)), is_transient_error(&error), "{error}");
            is_transient_error(&error)
        };
        assert!([Errno::AGAIN, Errno::NOMEM, Errno::MFILE, Errno::NFILE, Errno::INTR].into_iter().all(is_transient));
        assert!(![Errno::PERM, Errno::NOSPC, Errno::INVAL, Errno::NOSYS].into_iter().any(is_transient));
    }
}
