//! Applies log entries to the state.
//!
//! Only two other functions change a state: `apply_membership` for Raft's membership entries, and `renew_at` before a
//! new cluster's first entry.
//!
//! An entry first advances log time and then executes its commands in order, each atomically. A command is validated
//! before anything is changed, and nothing after the validation can fail. Each submodule adds the command methods of
//! one area to `Entry`. None of this code may use a clock, randomness or IO.
//!
//! # Invariants
//!
//! * A refused command leaves every table unchanged.
//! * A worker's state changes only through `Entry::transition_worker`, and therefore only as `worker::next` allows.
//! * Behavior that differs from an earlier release depends on the state's feature level and never on the build, because
//!   replicas of both releases apply the same log.

mod accounts;
mod acquire;
mod activity;
mod admission;
mod after_cleaning;
mod cleaning;
mod deadlines;
mod departures;
mod digests;
mod edited_workers;
mod entered_jobs;
mod entry;
mod evaluate_receipt;
mod failures;
mod grants;
mod handover;
mod hosts;
mod inheritance;
mod jobs;
mod leases;
mod new_cluster;
mod obligations;
mod operators;
mod outages;
mod outside_processes;
mod pools;
mod preemption;
mod quarantine;
pub(crate) mod queue_limits;
mod rechecks;
mod registration;
mod requests;
mod runs;
mod sessions;
mod settings_changes;
mod shared_pools;
#[cfg(test)]
mod tests;
mod trim;

use std::collections::BTreeMap;

use crate::command::Command;
use crate::event::Event;
use crate::frame::{Frame, RequestMark};
use crate::id::Revision;
use crate::limits;
use crate::outcome::Outcome;
use crate::refusal::Refusal;
use crate::store::state::State;

pub use digests::apply_membership;
use entry::Entry;
pub use new_cluster::{ClockBehind, NewCluster};

/// The results and events of applying one log entry.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Applied {
    /// The result of each request, in request order.
    pub results: Vec<Result<Outcome, Refusal>>,
    /// The retried requests that were answered from a stored response, as a map from the request's position in the
    /// entry to the revision of the original response.
    pub repeated: BTreeMap<u32, Revision>,
    /// The events that the log entry emitted, in order. An event's index in this list is its ordinal within the
    /// revision.
    pub events: Vec<Event>,
    /// For each request, the total number of events emitted once that request had been applied.
    pub ends: Vec<u32>,
    /// Whether replicas compare their states at this log entry, in which case this replica must report `state.digest()`
    /// before it applies another entry.
    pub mark: bool,
}

/// Applies one Raft log entry to `state`. `revision` and `term` are the entry's position and term, and `frame` holds
/// its requests and timestamp. The timestamp is ignored if it was taken in another term.
///
/// # Panics
/// Panics if an invariant of the state is broken, because the replica must stop rather than diverge.
pub fn apply(state: &mut State, revision: Revision, term: u64, frame: &Frame) -> Applied {
    assert!(revision > state.revision, "entries are applied in the order of the log, each once");
    let before = state.log_time();
    advance_log_time(state, term, frame);
    state.revision = revision;
    state.index_deferred_deadlines();
    let mut entry = Entry::new(state, revision, term, frame.wall_ms, frame.requests.len());
    let mut results = Vec::with_capacity(frame.requests.len());
    let mut repeated = BTreeMap::new();
    let mut ends = Vec::with_capacity(frame.requests.len());
    for (position, request) in (0..).zip(&frame.requests) {
        results.push(entry.handle_request(request));
        entry.grant_in_changed_pools();
        ends.push(u32::try_from(entry.events.len()).unwrap_or(u32::MAX));
        repeated.extend(entry.first.take().map(|first| (position, first)));
    }
    let ticks = frame.requests.iter().all(|request| matches!(request.command, Command::Tick));
    let mark = entry.create_digest_mark_if_due(before, ticks);
    let Entry { events, .. } = entry;
    state.cold.put_events(&mut state.pending, revision, &events);
    Applied { results, repeated, events, ends, mark }
}

/// Advances log time (the replicated clock) to the timestamp in `frame`. After an election or a loss of quorum, also
/// starts a grace period in which deadlines are not enforced. The clock is frozen while the replicas' states disagree,
/// as it is without a quorum, because no lease can be renewed and no cleaning reported then.
fn advance_log_time(state: &mut State, term: u64, frame: &Frame) {
    let group = state.edit_cluster_state();
    if frame.term == term {
        if group.diverged.is_none() {
            group.log_time = group.log_time.max(frame.stamp);
        }
        group.wall_ms = frame.wall_ms;
    }
    let elected = group.term != term;
    if elected || (frame.gap && frame.term == term) {
        group.term = term;
        group.held_until = group.log_time + limits::GRACE;
    }
}

impl Entry<'_> {
    /// Dispatches one command to its handler. `mark` holds the request ID by which retries are recognized, if there is
    /// one.
    fn execute(&mut self, command: &Command, mark: Option<&RequestMark>) -> Result<Outcome, Refusal> {
        match command {
            Command::Bootstrap(bootstrap) => self.bootstrap(bootstrap),
            Command::CreatePool { pool, spec, actor } => self.create_pool(pool, spec, actor),
            Command::UpdatePool { pool, spec, etag, actor } => self.update_pool(pool, spec, *etag, actor),
            Command::DeletePool { pool, etag, actor } => self.delete_pool(pool, *etag, actor),
            Command::OpenSession(open) => self.open_session(open, &BTreeMap::new()),
            Command::OpenSessionWithDetails(open, details) => self.open_session(open, details),
            Command::EndSession { session } => self.end_session(*session),
            Command::AcquireWorker(acquire) => self.acquire(acquire, None, mark),
            Command::AcquireWorkers { acquire, count } => self.acquire(acquire, Some(*count), mark),
            Command::CancelAcquire { request, not_after } => self.cancel_acquire(request, *not_after),
            Command::RenewLeases { renewals } => Ok(self.renew_leases(renewals)),
            Command::BeginReturn { worker, job, epoch, secret, outcome, exit_code } => {
                self.begin_return(worker, *epoch, job, secret, *outcome, *exit_code)
            }
            Command::ReturnAfterExit { worker, job, epoch, secret, outcome, exit_code } => {
                self.return_after_exit(worker, *epoch, job, secret, *outcome, *exit_code)
            }
            Command::ReturnJob(request) => self.return_job(request),
            Command::ClaimGrants { leases } => self.claim_grants(leases),
            Command::ReportEnteredJob { worker, epoch, progress } => self.report_entered_job(worker, *epoch, *progress),
            Command::EndLease { worker, epoch } => self.end_due_lease(worker, *epoch),
            Command::ReportProgress { runs } => Ok(self.report_progress(runs)),
            Command::CompleteCleaning { worker, run, session, receipt } => {
                self.complete_cleaning(worker, *run, *session, receipt)
            }
            Command::EndRun { worker, run } => self.end_run(worker, *run),
            Command::Admit { worker, token } => self.admit(worker, *token),
            Command::BeginIdleCheck { worker, token } => self.begin_idle_check(worker, *token),
            Command::RetryWorker { worker, token } => self.retry_worker(worker, *token),
            Command::GiveUpWorker { worker, token } => self.give_up_worker(worker, *token),
            Command::RemoveWorker { worker, token } => self.remove_worker(worker, *token),
            Command::CheckWorker { worker, token } => self.check_worker(worker, *token),
            Command::RecheckWorker { worker, token } => self.recheck_worker(worker, *token),
            Command::AcknowledgeRetired { worker, session } => self.acknowledge_retired(worker, *session),
            Command::Operate { worker, operation, actor, reason, etag } => {
                self.operate(worker, operation, actor, reason, *etag)
            }
            Command::UnfenceJobKey { pool, key, actor, reason } => self.unblock_job_key(pool, key, actor, reason),
            Command::ResumeProbe { pool, probe, actor, reason } => self.resume_probe(pool, probe, actor, reason),
            Command::DropWaiter { waiter } => self.drop_waiter(*waiter),
            Command::ExpireWaiter { waiter } => self.expire_waiter(*waiter),
            Command::GrantOwed { pool } => self.make_pending_grants(pool),
            Command::AskToMakeWay { pool } => self.preempt_jobs(pool),
            Command::ManageHosts { pool, action, actor } => self.manage_hosts(pool, action, actor),
            Command::AdvanceHost { pool, host } => self.advance_host(pool, host),
            Command::EmptyPool { pool } => self.empty_pool(pool),
            Command::Trim { table } => self.trim(*table),
            Command::ReportDigest { mark, replica, digest } => self.report_digest(*mark, *replica, *digest),
            Command::Tick => Ok(Outcome::Ticked),
            Command::RaiseFeatureLevel { level } => self.raise_feature_level(*level),
            Command::CreateAccount(new) => self.create_account(new, None),
            Command::CreateTeamAccount { account, team } => self.create_account(account, Some(team)),
            Command::RemoveAccount { account } => self.remove_account(account),
            Command::RevokeAccount { account, stops_jobs, actor } => self.revoke_account(account, *stops_jobs, actor),
            Command::RestoreObligations { worker, session, obligations } => {
                self.restore_obligations(worker, *session, obligations)
            }
            Command::StopJob { job, actor, reason } => self.stop_job(job, actor, reason),
            Command::VisitJob { worker, job, visitor } => self.visit_job(worker, job, visitor),
            Command::DescribeJob { worker, epoch, secret, job, labels } => {
                self.describe_job(worker, *epoch, secret, job.as_ref(), labels)
            }
        }
    }
}
