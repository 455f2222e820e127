//! The panic hook of daemons: logs the panic and aborts the process, whichever task it was in.
//!
//! Tokio would end only the task. The rest would look alive and not be: a leader without its coordinator ends no lease, and a
//! state half changed by a command is read as if it were whole. After an abort, a replica comes back with what its log says,
//! and an agent finds its jobs again: they run on under supervisors of their own. Only panics in the handler of one call are
//! caught: else one bad request, sent again and again, would end every replica.
//!
//! Never here: commands that end anyway; supervisors, which nothing starts again.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::sync::mpsc;
use std::time::Duration;

use remuda_daemon::catch_panic::is_caught;
use remuda_daemon::log;

/// For the last line to be written: a lock that it needs may be what the panic has left behind.
const PATIENCE: Duration = Duration::from_secs(1);

/// From here on a panic that is not caught ends the process.
pub(crate) fn abort_at_panic() {
    std::panic::set_hook(Box::new(|panic| {
        let (text, trace) = (panic.to_string(), Backtrace::capture());
        if is_caught() {
            let trace = (trace.status() == BacktraceStatus::Captured).then(|| trace.to_string());
            return tracing::error!(trace, "a bug in remuda ended one call: {text}");
        }
        let (written, waits) = mpsc::channel::<()>();
        // Without a thread the process ends with no message.
        let _ = std::thread::Builder::new().spawn(move || {
            let trace = (trace.status() == BacktraceStatus::Captured).then(|| trace.to_string());
            tracing::error!(trace, "a bug in remuda ends this process; start it again: {text}");
            log::flush();
            drop(written);
        });
        // Nothing is ever sent: the other end is dropped, or it takes too long.
        let _: Result<(), _> = waits.recv_timeout(PATIENCE);
        std::process::abort();
    }));
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt as _;
    use std::process::Command;

    use remuda_daemon::catch_panic::{CallPanic, CatchPanic};

    const CHILD: &str = "REMUDA_TEST_PANIC_HOOK";
    const SIGABRT: i32 = 6;

    /// A process in which a task panics. Only a child process runs it.
    #[test]
    #[ignore = "run by the test of this file, in a process of its own"]
    fn child() {
        if std::env::var_os(CHILD).is_none() {
            return;
        }
        crate::daemon::init_subscriber(true, tracing_subscriber::EnvFilter::new("info"), false).unwrap();
        super::abort_at_panic();
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().unwrap();
        let call = runtime.block_on(CatchPanic::new(async { panic!("in one call") }));
        assert_eq!(call, Err::<(), _>(CallPanic));
        let ended = runtime.block_on(async { tokio::spawn(async { panic!("a bug") }).await });
        assert!(ended.is_err(), "the task ended, and the process did not");
    }

    #[test]
    fn a_panic_in_any_task_is_logged_and_ends_the_process() {
        let mut process = Command::new(std::env::current_exe().unwrap());
        process.args(["panic_hook::tests::child", "--exact", "--ignored", "--nocapture"]).env(CHILD, "1");
        let output = process.output().unwrap();
        let log = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.signal(), Some(SIGABRT), "{:?}: {log}", output.status);
        assert!(
            log.contains("ERROR")
                && log.contains("a bug")
                && log.contains("in one call")
                && log.contains("panic_hook.rs"),
            "{log}"
        );
    }
}
