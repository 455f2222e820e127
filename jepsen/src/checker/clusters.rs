//! Runs in which one cluster followed another: the first is judged as that of any run, those after it by the promises, and by
//! `lineage` for what each must keep of the ones before. To the workers' hosts all of them are one.
//!
//! Never here: how any one judge works.

use anyhow::Result;
use remuda_tests::guarantees::history::{Event, Op, Watch};

use super::lineage::Lineage;
use super::{use_first_attempt_revisions, promises, receipts, resource, sent};
use crate::client::Work;
use crate::details::Detail;
use crate::dump::{self, JobsByWaiter, Logs};
use crate::store::{Endings, Store, Succession};
use crate::trial::Trial;
use crate::verdict::{Finding, Validity};
use crate::{wgl, witness};

/// What a run left beside the logs of the clusters that were destroyed.
pub(super) struct Run {
    /// The last cluster's.
    pub(super) logs: Logs,
    /// All calls.
    pub(super) ops: Vec<Op>,
    /// All watches; none outlives the cluster that it began with.
    pub(super) watches: Vec<Watch>,
    /// The end of the last cluster.
    pub(super) endings: Option<Endings>,
    /// What workers' hosts were asked for.
    pub(super) work: Option<Vec<Work>>,
    /// What jobs asked for, and more, of which nothing else is judged here.
    pub(super) details: Vec<Detail>,
}

/// Judges all clusters.
pub(super) fn judge(store: &Store, successions: &[Succession], run: Run) -> Result<Vec<Finding>> {
    let Run { logs: last, ops, mut watches, endings, work, details } = run;
    let mut logs =
        (0..successions.len()).map(|number| Ok(dump::merge(&store.dumps_of(number)?))).collect::<Result<Vec<_>>>()?;
    logs.push(last);
    for logs in &mut logs {
        let agents = endings.as_ref().map(|endings| &endings.agents);
        agents.into_iter().for_each(|agents| dump::name_agents(logs.events.iter_mut(), agents));
    }
    let mut waiting = JobsByWaiter::new();
    dump::name_waiters(&mut waiting, logs[0].events.iter_mut());
    for watch in &mut watches {
        dump::name_waiters(&mut waiting, watch.items.iter_mut().filter_map(sent).flatten());
    }
    let lineage = Lineage { logs: &logs, successions, ops: &ops };
    let mut findings = vec![lineage.judge()];
    let all: Vec<Event> = logs.iter().flat_map(|logs| logs.events.iter().cloned()).collect();
    findings.extend(work.map(|work| resource::judge(&work, &all)));
    for number in 0..logs.len() {
        let events = lineage.events(number);
        let ops = use_first_attempt_revisions(lineage.ops(number), &events);
        let mut found = vec![receipts::judge(&logs[number].accepted, &events)];
        let mut endings = endings.clone().unwrap_or_default();
        if number == 0 {
            let trial = Trial::new(&events, &ops, &details);
            found.extend([witness::judge(&trial), wgl::lease::judge(&trial)]);
        }
        if number < successions.len() {
            endings.workers.clear();
        }
        let watches = if number == 0 { std::mem::take(&mut watches) } else { Vec::new() };
        let logs = logs[number].with_events(events);
        found.extend(promises::judge(logs, ops, watches, Some(endings), lineage.forgotten(number), false, None));
        findings.extend(found.into_iter().filter_map(|finding| relevant(number, finding)));
    }
    Ok(findings)
}

/// A cluster that lived for some seconds need not have shown everything: of those after the first only what is wrong counts.
fn relevant(number: usize, finding: Finding) -> Option<Finding> {
    if number == 0 {
        return Some(finding);
    }
    let checker = format!("{} of cluster {number}", finding.checker);
    (finding.validity == Validity::Invalid).then_some(Finding { checker, ..finding })
}
