//! Drops the errors that openraft logs when a call races with a requested shutdown.
//!
//! openraft logs an error for every call or heartbeat that finds its core stopped, even if the core was asked to stop.
//! These errors would alert an operator on an ordinary restart. A core that fails is reported by other modules.

use std::sync::OnceLock;

use tokio_util::sync::CancellationToken;
use tracing::{Level, Metadata};

/// The openraft modules whose errors only say that the core has stopped.
const CALLER_MODULES: [&str; 4] = [
    "openraft::raft",
    "openraft::raft::raft_inner",
    "openraft::raft::stream_append",
    "openraft::core::heartbeat::worker",
];

/// The token that is cancelled when this process's replica is asked to stop.
static SHUTDOWN: OnceLock<CancellationToken> = OnceLock::new();

/// Drops these errors from the moment that `shutdown` is cancelled.
pub(super) fn drop_after(shutdown: &CancellationToken) {
    SHUTDOWN.get_or_init(|| shutdown.clone());
}

/// Returns `true` if the event should be logged.
pub(super) fn is_worth_logging(event: &Metadata<'_>) -> bool {
    let reports_stopped_core = *event.level() == Level::ERROR && CALLER_MODULES.contains(&event.target());
    !(reports_stopped_core && SHUTDOWN.get().is_some_and(CancellationToken::is_cancelled))
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Seek as _};
    use std::sync::Arc;

    use tracing_subscriber::fmt::writer::MakeWriterExt as _;

    use super::*;

    #[test]
    fn drops_only_errors_about_a_stopped_core_and_only_during_shutdown() {
        let log = Arc::new(tempfile::tempfile().expect("a file"));
        let writer = Arc::clone(&log).with_filter(is_worth_logging);
        let shutdown = CancellationToken::new();
        drop_after(&shutdown);
        tracing::subscriber::with_default(tracing_subscriber::fmt().with_writer(writer).finish(), || {
            tracing::error!(target: "openraft::raft", "early call");
            shutdown.cancel();
            tracing::error!(target: "openraft::raft", "late call");
            tracing::error!(target: "openraft::core::raft_core", "storage failure");
        });
        let mut text = String::new();
        (&*log).rewind().and_then(|()| (&*log).read_to_string(&mut text)).expect("read");
        assert_eq!(["early call", "late call", "storage failure"].map(|line| text.contains(line)), [true, false, true]);
    }
}
