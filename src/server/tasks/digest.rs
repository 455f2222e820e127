//! Detects divergence by comparing digests of the replicas' states.
//!
//! The registry designates certain log entries as marks. After each mark, every replica reports its digest through the
//! log and compares it with the majority's. A failed report is retried for a while and then dropped, which is harmless.
//!
//! # Invariants
//! * A replica whose digest differs from the majority's stops. A leader tries to transfer leadership first.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use remuda_registry::limits::DIGEST_MARKS_MAX;
use remuda_registry::{Command, Request};
use tokio::sync::mpsc;

use crate::raft::Node;
use crate::raft::state::shared::Mark;

/// The timeout for one attempt to report this replica's state checksum through the Raft log.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of attempts to report a state checksum before giving up on it.
const MAX_REPORT_ATTEMPTS: u32 = 10;
/// The interval between attempts to report this replica's state checksum, and between comparisons with the majority's.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a diverged leader tries to transfer leadership before it stops anyway.
const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);

/// Checks that this replica's state matches the other replicas', until the node stops. `marks` delivers this replica's
/// state checksums. Each is published through the Raft log and compared with the majority's, and a mismatch stops the
/// replica.
pub(crate) async fn run(node: Node, mut marks: mpsc::UnboundedReceiver<Mark>) {
    let mut own: VecDeque<Mark> = VecDeque::new();
    let stopped = node.stopped();
    tokio::pin!(stopped);
    let mut ticks = tokio::time::interval(POLL_INTERVAL);

    loop {
        tokio::select! {
            _ = &mut stopped => return,
            mark = marks.recv() => {
                let Some(mark) = mark else { return };
                tracing::info!(revision = mark.revision.0, digest = %mark.digest, "digest of this replica's state");
                tokio::spawn(report_digest(node.clone(), mark));
                own.push_back(mark);
                if own.len() > DIGEST_MARKS_MAX {
                    own.pop_front();
                }
            }
            _ = ticks.tick(), if !own.is_empty() => {
                if let Some(text) = own.iter().find_map(|mark| describe_divergence(&node, mark)) {
                    return stop_diverged_replica(&node, text).await;
                }
            }
        }
    }
}

/// Compares this replica's state checksum at one revision (`mark`) with the checksum that a majority of the replicas
/// reported, and describes the mismatch. Returns `None` if they match or no majority has reported yet.
fn describe_divergence(node: &Node, mark: &Mark) -> Option<String> {
    let majority = node.read_blocking(|state| state.reported(mark.revision))?;
    (majority != mark.digest).then(|| {
        format!(
            "at revision {} the checksum of this replica's state is {}, but the majority's is {majority}",
            mark.revision.0, mark.digest
        )
    })
}

async fn stop_diverged_replica(node: &Node, text: String) {
    tracing::error!(
        %text,
        "this replica's state differs from the majority's: stopping to avoid serving wrong data"
    );
    // The replica stops whether or not the transfer succeeds.
    node.step_down(LEADER_TRANSFER_TIMEOUT).await;
    node.stop_as_diverged(&text);
}

async fn report_digest(node: Node, mark: Mark) {
    let stopped = node.stopped();
    tokio::select! {
        () = try_to_report_digest(&node, mark) => {}
        _ = stopped => {}
    }
}

async fn try_to_report_digest(node: &Node, mark: Mark) {
    let command = Command::ReportDigest { mark: mark.revision, replica: node.replica_id(), digest: mark.digest };
    for _ in 0..MAX_REPORT_ATTEMPTS {
        let requests = vec![Request::unmarked(command.clone())];
        let results = node.propose(requests, Instant::now() + REPORT_TIMEOUT).await;
        // Only the first report per replica and mark counts, so retrying after an unknown outcome is safe. A refusal is
        // final.
        if results.iter().all(Result::is_ok) {
            return;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    tracing::warn!(
        revision = mark.revision.0,
        "cannot report the checksum of this replica's state: skipping this comparison with the other replicas"
    );
}
