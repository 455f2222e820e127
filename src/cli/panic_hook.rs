//! The panic hook of daemons, which logs a panic in any task and aborts the process.
//!
//! By default Tokio would end only the task, leaving a process that looks healthy but is not. A leader without its
//! coordinator never expires leases, and a half-applied command would be read as if it were complete. Aborting is safe:
//! a replica recovers from its log, and an agent reattaches to its jobs, which keep running under their own
//! supervisors.
//!
//! Panics in a request handler are caught instead, because otherwise one bad request, retried over and over, would
//! crash every replica. The hook is not installed for short-lived commands, or for supervisors, which nothing would
//! restart.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::sync::mpsc;
use std::time::Duration;

use remuda_daemon::catch_panic::is_caught;
use remuda_daemon::log;

/// How long to wait for the panic message to be logged. Logging may need a lock that the panicking thread holds.
const PANIC_LOG_TIMEOUT: Duration = Duration::from_secs(1);

/// Installs a panic hook that aborts the process on any panic outside a request handler.
pub(crate) fn abort_on_panic() {
    std::panic::set_hook(Box::new(|panic| {
        let text = panic.to_string();
        let trace = Backtrace::capture();
        if is_caught() {
            let trace = (trace.status() == BacktraceStatus::Captured).then(|| trace.to_string());
            return tracing::error!(trace, "a bug in remuda caused a panic in a request handler: {text}");
        }
        let (written, waits) = mpsc::channel::<()>();
        // If the thread cannot be spawned, the process aborts without a message.
        let _ = std::thread::Builder::new().spawn(move || {
            let trace = (trace.status() == BacktraceStatus::Captured).then(|| trace.to_string());
            tracing::error!(
                trace,
                "a bug in remuda caused a panic; the process will abort and must be restarted: {text}"
            );
            log::flush();
            drop(written);
        });
        // Nothing is ever sent. This returns when the thread drops the sender or the timeout passes.
        let _: Result<(), _> = waits.recv_timeout(PANIC_LOG_TIMEOUT);
        std::process::abort();
    }));
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt as _;
    use std::process::Command;

    use remuda_daemon::catch_panic::{CallPanic, CatchPanic};

    const CHILD_ENV_VAR: &str = "REMUDA_TEST_PANIC_HOOK";
    const SIGABRT: i32 = 6;

    /// The child process for the test below, in which a task panics. Does nothing unless `CHILD_ENV_VAR` is set.
    #[test]
    #[ignore = "run by the test of this file, in a process of its own"]
    fn child() {
        if std::env::var_os(CHILD_ENV_VAR).is_none() {
            return;
        }
        crate::daemon::init_subscriber(true, tracing_subscriber::EnvFilter::new("info"), false).unwrap();
        super::abort_on_panic();
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().unwrap();
        let call = runtime.block_on(CatchPanic::new(async { panic!("in one call") }));
        assert_eq!(call, Err::<(), _>(CallPanic));
        let ended = runtime.block_on(async { tokio::spawn(async { panic!("a bug") }).await });
        assert!(ended.is_err(), "the task ended, and the process did not");
    }

    #[test]
    fn a_panic_in_any_task_is_logged_and_ends_the_process() {
        let mut process = Command::new(std::env::current_exe().unwrap());
        process.args(["panic_hook::tests::child", "--exact", "--ignored", "--nocapture"]).env(CHILD_ENV_VAR, "1");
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
