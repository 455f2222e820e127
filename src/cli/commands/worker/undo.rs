//! Reports what `uncordon` and `resume` have changed. The cluster decides which obligations they remove.

use std::collections::BTreeMap;

use remuda_client::Error;
use remuda_wire::v1::obligation::Kind;
use remuda_wire::v1::worker::State;
use remuda_wire::v1::{Obligation, Worker};

use super::actions::{MAX_LISTED_NAMES, is_retired_for_good};
use crate::error::Failure;
use crate::output::formatting::{join_names_with_limit, short_name};
use crate::output::{obligations, streams};

/// The obligations that an `uncordon` or `resume` has removed, and those that remain. Each map lists the names of the
/// workers under the description of their obligation.
#[derive(Default)]
pub(super) struct UndoReport {
    removed: BTreeMap<String, Vec<String>>,
    remaining: BTreeMap<String, Vec<String>>,
    /// The first refusal for a worker that has only other actors' orders.
    refusal: Option<Error>,
}

impl UndoReport {
    /// Adds a worker as it is after the command, with the obligations that it has lost.
    pub(super) fn add(&mut self, worker: &Worker, removed: &[Obligation]) {
        let name = short_name(&worker.name);
        for obligation in removed {
            self.removed.entry(obligations::describe(obligation)).or_default().push(name.clone());
        }

        // A retired worker is out of service anyway, and a worker that is being cleaned needs nothing more.
        let needs_mention = |obligation: &&Obligation| match obligation.kind() {
            Kind::UncleanedJob => worker.state() != State::Cleaning,
            _ => true,
        };
        for obligation in worker.obligations.iter().filter(needs_mention).filter(|_| !is_retired_for_good(worker)) {
            self.remaining.entry(obligations::describe(obligation)).or_default().push(name.clone());
        }
    }

    /// Adds a worker from which nothing was removed, because its orders are those of other actors.
    pub(super) fn add_refused(&mut self, worker: &Worker, refusal: Error) {
        self.add(worker, &[]);
        self.refusal.get_or_insert(refusal);
    }

    /// Prints the report. Returns a failure if the command has removed nothing, and other actors' orders remain.
    pub(super) fn finish(mut self) -> Option<Failure> {
        let refusal = self.refusal.take().filter(|_| self.removed.is_empty());
        for line in self.lines() {
            streams::print_note(remuda_daemon::escape::line(&line));
        }
        refusal.map(Failure::from)
    }

    fn lines(self) -> impl Iterator<Item = String> {
        let removed = self.removed.into_iter().map(|(obligation, names)| {
            format!("remuda: removed from {}: {obligation}", join_names_with_limit(names, MAX_LISTED_NAMES))
        });
        let remaining = self.remaining.into_iter().map(|(obligation, names)| {
            let verb = if names.len() == 1 { "is" } else { "are" };
            format!(
                "warning: {} {verb} still kept out by: {obligation}",
                join_names_with_limit(names, MAX_LISTED_NAMES)
            )
        });
        removed.chain(remaining)
    }
}
