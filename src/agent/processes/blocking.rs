//! Runs blocking work for a job or a cleaning run, so that its log lines still name the job.

/// Runs `work` on a blocking thread, within the current `tracing` span.
pub(crate) fn spawn_blocking_in_span<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> tokio::task::JoinHandle<T> {
    let span = tracing::Span::current();
    tokio::task::spawn_blocking(move || span.in_scope(work))
}
