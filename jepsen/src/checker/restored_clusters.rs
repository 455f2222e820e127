//! Checks runs in which a cluster was destroyed and restored.
//!
//! The first cluster gets the usual linearizability checks. Every cluster is checked against the guarantees, and
//! `lineage` checks what each must inherit from its predecessors. `resource` treats all clusters as one, as the
//! workers' hosts do.

use anyhow::Result;
use remuda_tests::guarantees::history::{Event, Op, Watch};

use super::interned_history::InternedHistory;
use super::lineage::Lineage;
use super::verdict::{Finding, Validity};
use super::{batch_events, guarantees, receipts, resource, use_first_attempt_revisions, wgl, witness};
use crate::history::observations::Detail;
use crate::history::records::Work;
use crate::history::replica_log::{self, JobsByWaiter, Logs};
use crate::history::store::{Endings, Store, Succession};

/// The recorded data of a run, except for the logs of destroyed clusters.
pub(super) struct Run {
    /// The logs of the last cluster.
    pub(super) logs: Logs,
    /// The client calls to all clusters.
    pub(super) ops: Vec<Op>,
    /// The watches on all clusters. A watch never outlives the cluster on which it started.
    pub(super) watches: Vec<Watch>,
    /// The final state of the last cluster.
    pub(super) endings: Option<Endings>,
    /// The requests that the workers' simulated hosts received.
    pub(super) work: Option<Vec<Work>>,
    /// The recorded details. Only the jobs' selectors are used here.
    pub(super) details: Vec<Detail>,
}

/// Checks every cluster of the run.
pub(super) fn run_checker(store: &Store, successions: &[Succession], run: Run) -> Result<Vec<Finding>> {
    let Run { logs: last, ops, mut watches, endings, work, details } = run;
    let mut logs = (0..successions.len())
        .map(|number| Ok(replica_log::merge(&store.dumps_of(number)?)))
        .collect::<Result<Vec<_>>>()?;
    logs.push(last);

    for logs in &mut logs {
        let agents = endings.as_ref().map(|endings| &endings.agents);
        agents.into_iter().for_each(|agents| replica_log::name_agents(logs.events.iter_mut(), agents));
    }
    let mut waiting = JobsByWaiter::new();
    replica_log::name_waiters(&mut waiting, logs[0].events.iter_mut());
    for watch in &mut watches {
        replica_log::name_waiters(&mut waiting, watch.items.iter_mut().filter_map(batch_events).flatten());
    }

    let lineage = Lineage { logs: &logs, successions, ops: &ops };
    let mut findings = vec![lineage.run_checker()];
    let all: Vec<Event> = logs.iter().flat_map(|logs| logs.events.iter().cloned()).collect();
    findings.extend(work.map(|work| resource::run_checker(&work, &all)));

    for number in 0..logs.len() {
        let events = lineage.events(number);
        let ops = use_first_attempt_revisions(lineage.ops(number), &events);
        let mut found = vec![receipts::run_checker(&logs[number].accepted, &events)];
        let mut endings = endings.clone().unwrap_or_default();
        if number == 0 {
            let interned = InternedHistory::new(&events, &ops, &details);
            found.extend([witness::run_checker(&interned), wgl::lease::run_checker(&interned)]);
        }

        if number < successions.len() {
            endings.workers.clear();
        }
        let watches = if number == 0 { std::mem::take(&mut watches) } else { Vec::new() };
        let logs = logs[number].with_events(events);
        found.extend(guarantees::run_checker(
            logs,
            ops,
            watches,
            Some(endings),
            lineage.forgotten(number),
            false,
            None,
        ));
        findings.extend(found.into_iter().filter_map(|finding| filter_finding(number, finding)));
    }
    Ok(findings)
}

/// Filters the findings of restored clusters down to violations. Such a cluster may live for only a few seconds, so
/// missing coverage is expected.
fn filter_finding(number: usize, finding: Finding) -> Option<Finding> {
    if number == 0 {
        return Some(finding);
    }
    let checker = format!("{} of cluster {number}", finding.checker);
    (finding.validity == Validity::Invalid).then_some(Finding { checker, ..finding })
}
