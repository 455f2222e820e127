//! Checks that the replicas logged each worker transition exactly once at the `info` level.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use remuda_wire::v1;

use crate::history::TRANSITION_KINDS;
use crate::process::Process;

/// The `REMUDA_LOG` filter that makes replicas log every transition, including routine ones.
pub(crate) const LOG_FILTER: &str = "info,openraft=warn";

/// Counts how often each transition was logged at `info`, keyed by revision and ordinal.
fn transitions(replicas: &[Process]) -> BTreeMap<(u64, u32), usize> {
    let mut logged = BTreeMap::new();
    for log in replicas.iter().map(|replica| replica.log()) {
        for line in log.lines().filter(|line| line.contains(" INFO remuda::transitions: ")) {
            let field = |name| line.split_whitespace().find_map(|word| word.strip_prefix(name));
            let place = field("revision=").zip(field("ordinal="));
            if let Some((Ok(revision), Ok(ordinal))) = place.map(|(r, o)| (r.parse(), o.parse())) {
                *logged.entry((revision, ordinal)).or_default() += 1;
            }
        }
    }
    logged
}

/// Checks that each transition in `events` was logged exactly once across all replicas.
pub(crate) fn check(replicas: &[Process], events: &[v1::Event]) -> Result<()> {
    let logged = transitions(replicas);
    for event in events.iter().filter(|event| TRANSITION_KINDS.contains(&event.kind.as_str())) {
        let times = logged.get(&(event.revision, event.ordinal)).copied().unwrap_or_default();
        ensure!(times == 1, "logged {times} times: {event:?}");
    }
    Ok(())
}
