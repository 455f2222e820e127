//! Reads a replica's admin port, which no fault affects.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use remuda_testbed::http;

use super::{Cluster, Security, admin, limits};

impl Cluster {
    /// Returns a task that saves a replica's committed log to `file` once it has reached `revision` or the wait times
    /// out. The task's result is the last revision saved.
    pub(crate) fn dump(&self, replica: u64, revision: u64, file: &Path) -> impl Future<Output = Result<u64>> + use<> {
        // Ask explicitly for revision 1, so that a log with a missing beginning is an error.
        let path = if self.restored { "/log" } else { "/log?from=1" };
        let security = self.config.security.clone();
        let file = file.to_owned();
        async move {
            let began = Instant::now();
            loop {
                let log = get(security.as_ref(), replica, path, limits::LOG_DOWNLOAD_TIMEOUT).await;
                let last = log.as_ref().ok().map(|text| text.lines().last().map_or(0, last_revision));
                if last >= Some(revision) || began.elapsed() > limits::SETTLE_TIMEOUT {
                    std::fs::write(
                        file,
                        log.with_context(|| format!("cannot download the log of replica {replica}"))?,
                    )?;
                    return Ok(last.unwrap_or(0));
                }
                tokio::time::sleep(limits::POLL_INTERVAL).await;
            }
        }
    }
}

/// Fetches `path` from a replica's admin port. Fails unless the status is 200.
pub(super) async fn get(
    security: Option<&Security>,
    replica: u64,
    path: &'static str,
    limit: Duration,
) -> Result<String> {
    if let Some(security) = security {
        return security.admin_get(&admin(replica), path, limit).await;
    }

    let request = tokio::task::spawn_blocking(move || http::get_within(&admin(replica), path, limit));
    let finished = tokio::time::timeout(limit, request).await.with_context(|| format!("GET {path} timed out"))?;
    let (status, body) = finished??;
    ensure!(status == 200, "GET {path} failed with status {status}: {body}");
    Ok(body)
}

fn last_revision(line: &str) -> u64 {
    let message: serde_json::Value = serde_json::from_str(line).unwrap_or_default();
    message["revision"].as_str().and_then(|text| text.parse().ok()).unwrap_or(0)
}
