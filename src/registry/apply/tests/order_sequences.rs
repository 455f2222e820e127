//! Compares the registry with a model of the manual's rules for obligations, for every short sequence of actions.
//!
//! Ann names the worker, Bob selects its host, and a script uses a client that sends no source. Each sequence starts
//! with a leased worker, on a managed host or an ordinary one, and runs within one tick or across ticks.

mod model;

use super::hosts::managed_pool_at_level;
use super::*;
use crate::limits::{FEATURE_LEVEL, OBLIGATIONS_LEVEL};
use crate::model::host::HostState;
use crate::model::worker::{ObligationKind, Source, TargetState, WorkerState};
use model::{Action, Model, Observation, Order, Place, Reason, Via};

const WORKER: &str = "w1";
const ACTIONS: [Action; 21] = [
    Action::Give(Order::Cordon, Via::AnnByName),
    Action::Give(Order::Maintenance, Via::AnnByName),
    Action::Give(Order::Hold, Via::AnnByName),
    Action::Give(Order::Retire, Via::AnnByName),
    Action::Resume(Via::AnnByName),
    Action::Uncordon(Via::AnnByName),
    Action::Resume(Via::AnnByHost),
    Action::Give(Order::Drain, Via::BobByHost),
    Action::Give(Order::DrainThenMaintenance, Via::BobByHost),
    Action::Give(Order::Maintenance, Via::BobByHost),
    Action::Resume(Via::BobByHost),
    Action::Uncordon(Via::BobByHost),
    Action::Resume(Via::BobByName),
    Action::Give(Order::Maintenance, Via::OldClient),
    Action::Uncordon(Via::OldClient),
    Action::EndJob(None),
    Action::EndJob(Some(Reason::Broken)),
    Action::EndJob(Some(Reason::DoNotReuse)),
    Action::StopAgent,
    Action::StartAgent,
    Action::DrainHost,
];

/// A registry and the model, which have seen the same actions.
#[derive(Clone)]
struct Run {
    group: Group,
    model: Model,
    host: Option<Arc<str>>,
    /// The log time in milliseconds that passes before each action.
    pause: u64,
    actions: Vec<Action>,
    /// The number of full cleanings since the last action.
    cleanings: u32,
}

impl Run {
    fn new(level: u32, is_managed: bool, pause: u64) -> Self {
        let mut group = managed_pool_at_level(1, level);
        let host = is_managed.then(|| group.add_host());
        if let Some(host) = &host {
            group.enroll(host, "a").unwrap();
        }

        group.open(&[(WORKER, Labels::new())]);
        group.report(WORKER);
        group.lease(WORKER, &[]).unwrap();
        Self { group, model: Model::new(is_managed), host, pause, actions: Vec::new(), cleanings: 0 }
    }

    /// Applies an action to both sides. Returns `false` if it was not possible, and an error if the sides differ.
    fn step(&mut self, action: Action) -> Result<bool, String> {
        self.actions.push(action);
        self.group.now += self.pause;
        let reasons_before = self.reasons();
        self.cleanings = 0;
        let is_accepted = self.send(action);
        self.finish_cleaning();

        let was_operators = self.model.belongs_to_operator;
        self.model.apply(action);
        let is_back = self.model.observe().place == Place::Available;
        if was_operators && (self.model.belongs_to_operator || is_back) && self.cleanings != u32::from(is_back) {
            return Err(format!("{} cleanings after {:?}", self.cleanings, self.actions));
        }
        if let Action::Resume(via) | Action::Uncordon(via) = action {
            let is_foreign = |(_, by): &(Reason, Via)| *by != Via::Cluster && by.actor() != via.actor();
            let must_fail = self.model.observe().place != Place::Retired && reasons_before.iter().any(is_foreign);
            if must_fail && is_accepted && self.reasons() == reasons_before && !self.model.is_host_draining() {
                return Err(format!("an undo without effect succeeded after {:?}", self.actions));
            }
        }

        let (actual, expected) = (self.observe(), self.model.observe());
        let lost_files = self.model.must_keep_files && self.group.row(WORKER).uncleaned_job().is_none();
        if actual != expected || lost_files {
            return Err(format!(
                "{actual:?} instead of {expected:?}, lost files: {lost_files}, after {:?}",
                self.actions
            ));
        }

        let has_records = self.group.state.feature_level() > OBLIGATIONS_LEVEL;
        if has_records && self.reasons() != self.model.reasons() {
            return Err(format!("{:?} instead of {:?} after {:?}", self.reasons(), self.model.reasons(), self.actions));
        }
        Ok(is_accepted)
    }

    fn send(&mut self, action: Action) -> bool {
        let row = self.group.row(WORKER);
        let epoch = row.lease().map(|lease| lease.epoch);
        let drain = |then| Operation::Drain { within: Millis::hours(1), then };

        let (operation, via) = match action {
            Action::Give(Order::Cordon, via) => (Operation::Cordon, via),
            Action::Give(Order::Drain, via) => (drain(TargetState::Ready), via),
            Action::Give(Order::DrainThenMaintenance, via) => (drain(TargetState::Maintenance), via),
            Action::Give(Order::Maintenance, via) => (Operation::Maintain { now: false }, via),
            Action::Give(Order::Hold, via) => (Operation::Hold { now: false }, via),
            Action::Give(Order::Retire, via) => (Operation::Retire { now: false }, via),
            Action::Resume(via) => (Operation::Resume, via),
            Action::Uncordon(via) => (Operation::Uncordon, via),
            Action::StopAgent => {
                (Operation::Depart { session: row.session.unwrap_or_default(), now: false }, Via::OldClient)
            }
            Action::EndJob(declared) => {
                let outcome = match declared {
                    Some(Reason::Broken) => JobOutcome::Broken,
                    Some(_) => JobOutcome::DoNotReuse,
                    None => JobOutcome::Success,
                };
                return epoch.is_some_and(|epoch| self.group.return_worker(&worker(WORKER), epoch, outcome).is_ok());
            }
            Action::StartAgent => {
                let mut open = self.group.opening(&[(WORKER, Labels::new())]);
                open.workers[0].epoch = epoch;
                return self.group.run(Command::OpenSession(Box::new(open))).is_ok();
            }
            Action::DrainHost => return self.host.clone().is_some_and(|host| self.group.drain_host(&host).is_ok()),
        };

        let actor = via.actor();
        let source = match via {
            Via::AnnByName | Via::BobByName => Some(Source::Worker),
            Via::AnnByHost | Via::BobByHost => Some(Source::Selection("host=h".into())),
            Via::OldClient | Via::Cluster => None,
        };
        let operation = match source {
            Some(source) => Operation::WithSource { source, operation: Box::new(operation) },
            None => operation,
        };
        let command =
            Command::Operate { worker: worker(WORKER), operation, actor: actor.into(), reason: "".into(), etag: None };
        self.group.run(command).is_ok()
    }

    /// Lets the leader and the agent do everything that is due.
    fn finish_cleaning(&mut self) {
        self.group.settle();
        if let Some(cleaning) = self.group.row(WORKER).cleaning() {
            self.cleanings += u32::from(cleaning.stop_only.is_none());
            self.group.report(WORKER);
            self.group.settle();
        }
    }

    fn observe(&self) -> Observation {
        let row = self.group.row(WORKER);
        let place = match &row.state {
            WorkerState::Busy(_) => Place::Busy,
            WorkerState::Available { .. } => Place::Available,
            WorkerState::Ready { .. } => Place::Ready,
            WorkerState::Maintenance(_) => Place::Maintenance,
            WorkerState::Retired { reason, .. } if reason.allows_return() => Place::Away,
            WorkerState::Retired { .. } => Place::Retired,
            state @ (WorkerState::Cleaning(_) | WorkerState::Lost { .. }) => panic!("{state} after {:?}", self.actions),
        };
        let is_host_deleted = self.host.as_ref().is_some_and(|host| self.group.host(host).state == HostState::Deleting);
        Observation { place, has_lease_deadline: row.drain.is_some(), is_host_deleted }
    }

    /// Returns the declarations and the operators' orders that the registry lists.
    fn reasons(&self) -> Vec<(Reason, Via)> {
        let convert = |record: crate::model::worker::Obligation| {
            let reason = match record.kind {
                ObligationKind::Cordon => Reason::Cordon,
                ObligationKind::Drain => Reason::Drain,
                ObligationKind::Maintenance => Reason::Maintenance,
                ObligationKind::Hold => Reason::Hold,
                ObligationKind::Retirement => Reason::Retirement,
                ObligationKind::Broken => Reason::Broken,
                ObligationKind::DoNotReuse => Reason::DoNotReuse,
                _ => return None,
            };
            let via = match record.source {
                Source::Worker => Via::AnnByName,
                Source::Selection(_) | Source::Host(_) => Via::BobByHost,
                Source::Unknown => Via::OldClient,
                Source::Job | Source::System => Via::Cluster,
            };
            Some((reason, via))
        };
        self.group.row(WORKER).list_obligations().into_iter().filter_map(convert).collect()
    }

    /// Checks the continuations of up to `depth` actions that `includes` selects by their length. Returns their number.
    ///
    /// An action that is refused is checked, but not continued, because it changes nothing.
    fn explore(&self, depth: usize, includes: &mut impl FnMut(usize) -> bool) -> u64 {
        let mut checked = 0;
        for action in ACTIONS {
            if !includes(self.actions.len() + 1) {
                continue;
            }

            let mut next = self.clone();
            let is_accepted = next.step(action).unwrap_or_else(|difference| {
                panic!("managed: {}, {} ms apart: {difference}", self.host.is_some(), self.pause)
            });
            checked += 1;
            if is_accepted && depth > 1 && !next.model.observe().is_host_deleted {
                checked += next.explore(depth - 1, includes);
            }
        }
        checked
    }
}

/// Explores the sequences on both kinds of host, within one tick and across ticks.
fn explore_all(mut includes: impl FnMut(usize) -> bool) -> u64 {
    let settings = [(false, 0), (false, 100), (true, 0), (true, 100)];
    let explore = |(is_managed, pause)| Run::new(FEATURE_LEVEL, is_managed, pause).explore(5, &mut includes);
    settings.into_iter().map(explore).sum()
}

#[test]
fn all_sequences_of_three_actions_and_a_sample_of_five_match_the_model() {
    // The stride is coprime to the number of actions, so that the sample includes each of them.
    let mut counter = 0_u64;
    let checked = explore_all(|length| {
        counter += 1;
        length <= 3 || counter.is_multiple_of(23)
    });
    assert!(checked > 30_000, "only {checked} sequences were checked");
}

#[test]
#[ignore = "checks millions of sequences"]
fn all_sequences_of_five_actions_match_the_model() {
    println!("checked {} sequences", explore_all(|_| true));
}

#[test]
fn the_rules_of_earlier_levels_lose_orders_and_declarations() {
    use Action::{EndJob, Give, Resume, StartAgent, StopAgent, Uncordon};
    use Via::{AnnByHost, AnnByName, BobByHost, BobByName};

    let host_maintenance = Give(Order::Maintenance, BobByHost);
    let host_drain = Give(Order::Drain, BobByHost);
    let cases: [(u32, &[Action]); 11] = [
        (7, &[EndJob(None), Give(Order::Maintenance, AnnByName), host_maintenance, Resume(BobByHost)]),
        (7, &[EndJob(Some(Reason::Broken)), host_maintenance, Resume(BobByHost)]),
        (7, &[EndJob(None), host_maintenance, StopAgent, StartAgent, Resume(BobByHost)]),
        (7, &[Give(Order::Retire, AnnByName), host_maintenance, EndJob(None), Resume(BobByHost)]),
        (7, &[EndJob(None), Give(Order::Cordon, AnnByName), host_drain, Uncordon(BobByHost)]),
        (8, &[EndJob(None), host_drain, Uncordon(AnnByName)]),
        (8, &[EndJob(None), host_maintenance, Resume(AnnByHost)]),
        (8, &[EndJob(None), Give(Order::Maintenance, AnnByName), Resume(BobByName)]),
        (8, &[EndJob(Some(Reason::Broken)), host_maintenance, Resume(BobByHost), Resume(BobByHost)]),
        (8, &[EndJob(None), host_maintenance, StopAgent, StartAgent]),
        (8, &[EndJob(None), host_drain, Uncordon(BobByHost)]),
    ];

    for (level, actions) in cases {
        let ends_as_the_model_does = |level| {
            let mut run = Run::new(level, false, 100);
            actions.iter().map(|action| run.step(*action)).fold(false, |_, result| result.is_ok())
        };
        assert!(!ends_as_the_model_does(level), "{actions:?}");
        assert!(ends_as_the_model_does(FEATURE_LEVEL), "{actions:?}");
    }
}

/// Whatever releases 0.5.0 and 0.6.0 have stored must keep the worker where it is, until each actor has undone its own.
#[test]
fn an_upgrade_keeps_every_order_in_force_and_its_actor_can_undo_it() {
    let perform = |run: &mut Run, action| {
        run.group.now += run.pause;
        run.send(action);
        run.finish_cleaning();
    };

    let count = ACTIONS.len();
    for (is_managed, number) in [false, true].into_iter().flat_map(|it| (0..count.pow(3)).map(move |n| (it, n))) {
        let level = OBLIGATIONS_LEVEL + (number % 4 / 2) as u32;
        let mut old = Run::new(level, is_managed, number as u64 % 2);
        let actions = [number / count / count, number / count % count, number % count].map(|index| ACTIONS[index]);
        for action in actions {
            if !old.observe().is_host_deleted {
                perform(&mut old, action);
            }
        }

        let mut new = old.clone();
        new.group.ok(Command::RaiseFeatureLevel { level: FEATURE_LEVEL });
        new.group.reload();
        new.group.wait(Millis::secs(10));
        old.group.wait(Millis::secs(10));
        let holds_host = |run: &Run| run.group.state.holds_host(run.group.row(WORKER));
        assert_eq!((new.observe(), holds_host(&new)), (old.observe(), holds_host(&old)), "{actions:?}");
        if is_managed && actions.contains(&Action::DrainHost) {
            continue;
        }

        perform(&mut new, Action::StartAgent);
        perform(&mut new, Action::EndJob(None));
        for via in [Via::BobByHost, Via::OldClient, Via::AnnByName] {
            perform(&mut new, Action::Uncordon(via));
            perform(&mut new, Action::Resume(via));
        }
        let may_retire = [Action::Give(Order::Retire, Via::AnnByName), Action::EndJob(Some(Reason::DoNotReuse))];
        let is_retired = new.observe().place == Place::Retired && may_retire.iter().any(|it| actions.contains(it));
        assert!(is_retired || new.observe().place == Place::Available, "level {level}: {actions:?}");
    }
}
