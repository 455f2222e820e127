//! Resets the open files, priorities and resource limits that child processes would otherwise inherit from the agent.
//!
//! The agent gets these from its service manager or shell, and they are meant for the agent alone: for example, a lock
//! that the shell holds, or protection from the OOM killer. Jobs, hooks and probes start with the defaults instead.
//! Other limits and the CPU affinity are still inherited, because administrators use them to constrain a service.
//!
//! Privileges are handled in `sandbox`.

#![expect(unsafe_code, reason = "rustix has no safe calls for them; each says why it is sound")]

use std::fs;
use std::io;
use std::num::NonZeroU64;
use std::os::fd::{BorrowedFd, RawFd};

use rustix::io::{Errno, FdFlags};
use rustix::process::{Resource, Rlimit};

/// The first file descriptor after the standard streams, which are set separately for each child.
const FIRST_NON_STDIO_FD: RawFd = 3;
/// The kernel's default timer slack: how many nanoseconds late it may wake a process.
const TIMER_SLACK: Option<NonZeroU64> = NonZeroU64::new(50_000);
/// The cap on the soft limit for open files, which matches systemd's default hard limit. Container engines allow a
/// billion, which makes programs that close every possible descriptor, such as `fakeroot`, take minutes.
const MAX_OPEN_FILES: u64 = 512 << 10;
/// The `ioprio_set` selector for a single process or thread.
const IOPRIO_WHO_PROCESS: libc::c_int = 1;

/// Marks this process's inherited file descriptors close-on-exec, so that its children do not get them. The standard
/// library already does this for the files that it opens.
///
/// # Errors
///
/// Fails if /proc is not mounted.
pub fn keep_open_files() -> io::Result<()> {
    for entry in fs::read_dir("/proc/self/fd")? {
        let number = entry?.file_name().to_str().and_then(|name| name.parse::<RawFd>().ok());
        let Some(number) = number.filter(|number| *number >= FIRST_NON_STDIO_FD) else { continue };
        // SAFETY: The descriptor was just listed as open, and this does not close it. If it has been closed since, the
        // call fails. If its number was reused, the new file is not meant for children either.
        let file = unsafe { BorrowedFd::borrow_raw(number) };
        match rustix::io::fcntl_setfd(file, FdFlags::CLOEXEC) {
            Ok(()) | Err(Errno::BADF) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// Resets this process's priorities and limits to the defaults, which its children then inherit. Without root
/// privileges, values that were lowered stay lowered.
pub(crate) fn reset_priorities_and_limits() {
    let normal = libc::sched_param { sched_priority: 0 };
    // SAFETY: The kernel only reads `normal`, which outlives the call. All other arguments are integers.
    unsafe {
        libc::syscall(libc::SYS_sched_setscheduler, 0, libc::SCHED_OTHER, &raw const normal);
        libc::syscall(libc::SYS_ioprio_set, IOPRIO_WHO_PROCESS, 0, 0);
    }
    let _ = rustix::process::setpriority_process(None, 0);
    let _ = rustix::thread::set_current_timer_slack(TIMER_SLACK);
    let _ = fs::write("/proc/self/oom_score_adj", "0");
    let files = rustix::process::getrlimit(Resource::Nofile);
    if files.current.is_none_or(|limit| limit > MAX_OPEN_FILES) {
        let _ = rustix::process::setrlimit(Resource::Nofile, Rlimit { current: Some(MAX_OPEN_FILES), ..files });
    }
    let unlimited = Rlimit { current: None, maximum: None };
    if rustix::process::setrlimit(Resource::Cpu, unlimited).is_err() {
        let maximum = rustix::process::getrlimit(Resource::Cpu).maximum;
        let _ = rustix::process::setrlimit(Resource::Cpu, Rlimit { current: maximum, maximum });
    }
}
