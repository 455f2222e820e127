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
pub fn drop_after(shutdown: &CancellationToken) {
    SHUTDOWN.get_or_init(|| shutdown.clone());
}

/// Returns `true` if the event should be logged.
pub fn is_worth_logging(event: &Metadata<'_>) -> bool {
    !is_noise(*event.level(), event.target())
}

fn is_noise(level: Level, target: &str) -> bool {
    level == Level::ERROR
        && CALLER_MODULES.contains(&target)
        && SHUTDOWN.get().is_some_and(CancellationToken::is_cancelled)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drops_only_errors_about_a_stopped_core_and_only_during_shutdown() {
        let shutdown = CancellationToken::new();
        drop_after(&shutdown);
        assert!(!is_noise(Level::ERROR, "openraft::raft"));
        shutdown.cancel();
        assert!(is_noise(Level::ERROR, "openraft::raft"));
        assert!(!is_noise(Level::ERROR, "openraft::core::raft_core"));
        assert!(!is_noise(Level::WARN, "openraft::core::heartbeat::worker"));
    }
}
