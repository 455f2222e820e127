//! Deduplicates requests, so that a retried request takes effect once and gets the original response.
//!
//! A request with a mark is looked up before it is executed and recorded afterward. A success is always recorded. A
//! refusal is recorded only for a retry, so that an earlier copy still in flight cannot succeed after the client has
//! seen the refusal. Commands that are already fenced by an epoch, run token, incarnation or digest mark are not
//! recorded.
//!
//! Some refusals reject only this copy of the request and are never recorded. Nothing may be written before bootstrap
//! or while replicas disagree ([`Refusal::NotBootstrapped`], [`Refusal::Diverged`]), a full table has no room for a row
//! ([`Refusal::TooManyOutcomes`]), and an overlong window would keep its row for just as long
//! ([`Refusal::WindowTooLong`]). A later copy may then be the first to be answered, and still executes at most once. A
//! request that is too old or has a malformed ID is always refused, so it needs no record.
//!
//! The response to a retry includes the revision of the original response
//! ([`Applied::repeated`](super::Applied::repeated)). Repeated cleaning reports and session opens do the same, using
//! the worker's or the agent's row.
//!
//! An acquire without a request ID gets one that stands for its job. It has no retry window: it is answered from its
//! outcome while the job waits or holds its lease, and executed again otherwise.
//!
//! # Invariants
//!
//! * A client's request is never executed after its `not_after` time or below its `answered_below`.
//! * An outcome outlives its `not_after` time while its waiter exists or its grant has not been renewed.

use crate::command::Command;
use crate::frame::{Request, RequestMark};
use crate::id::{RequestId, Token, WorkerId};
use crate::limits;
use crate::model::request::{OutcomeRow, Record};
use crate::model::worker::Worker;
use crate::outcome::{Grant, Outcome};
use crate::refusal::{LeaseEnd, Refusal};
use crate::store::state::State;
use crate::time::LogTime;
use crate::violation::Violations;

use super::entry::Entry;

/// The result of looking up a request's ID among the responses that are stored for retries.
enum RequestLookup {
    /// The request was already executed, and this is its original response.
    Answered(Result<Outcome, Refusal>),
    /// The request is new. It must be executed, and its response stored for retries.
    Recorded,
    /// The request must be executed without storing its response, because the response table is full. The command's
    /// lease epoch protects it against duplicate execution.
    Unrecorded,
}

impl Entry<'_> {
    /// Executes one request, or returns its recorded response if it is a retry.
    pub(super) fn handle_request(&mut self, request: &Request) -> Result<Outcome, Refusal> {
        let command = &request.command;
        self.check_cluster_writable(command)?;
        let Some(mark) = request.mark.as_ref().filter(|_| is_outcome_recorded(command)) else {
            return self.execute(command, None);
        };
        if mark.id.is_of_job() {
            return self.acquire_for_job(mark, command);
        }
        match self.look_up_request(mark, command)? {
            RequestLookup::Answered(answer) => answer,
            RequestLookup::Unrecorded => self.execute(command, None),
            RequestLookup::Recorded => {
                let result = self.execute(command, Some(mark));
                self.record_outcome(mark, &result);
                result
            }
        }
    }

    /// Executes an acquire that is identified by its job, unless that job already has a lease or a place in the queue.
    fn acquire_for_job(&mut self, mark: &RequestMark, command: &Command) -> Result<Outcome, Refusal> {
        self.require_feature_level(limits::ENTERED_JOBS_LEVEL)?;
        match self.state.outcome(&mark.id).map(|row| self.state.first_answer(&mark.id, row)) {
            Some(Ok(live)) => return Ok(live),
            Some(Err(_)) => {}
            None => self.check_outcome_capacity(&mark.id, 0)?,
        }

        let result = self.execute(command, Some(mark));
        self.record_outcome(mark, &result);
        result
    }

    /// Refuses a command if the cluster cannot accept writes. Before the cluster is initialized, only `Bootstrap` and
    /// `Tick` are allowed. While the replicas' state checksums disagree, only `ReportDigest` and `Tick` are.
    fn check_cluster_writable(&self, command: &Command) -> Result<(), Refusal> {
        let group = self.state.group();
        if group.cluster.is_none() && !matches!(command, Command::Bootstrap(_) | Command::Tick) {
            return Err(Refusal::NotBootstrapped);
        }
        match group.diverged {
            Some(mark) if !matches!(command, Command::ReportDigest { .. } | Command::Tick) => {
                Err(Refusal::Diverged { mark })
            }
            Some(_) | None => Ok(()),
        }
    }

    fn look_up_request(&mut self, mark: &RequestMark, command: &Command) -> Result<RequestLookup, Refusal> {
        let request = || mark.id.clone();
        validate_request_id(&mark.id)?;
        if self.is_acknowledged(&mark.id)
            || matches!(&mark.id, RequestId::Numbered { seq, .. } if *seq < mark.answered_below)
        {
            return Err(Refusal::RequestTooOld { request: request() });
        }

        if let Some(row) = self.state.outcome(&mark.id).filter(|row| row.lives_until >= self.now()) {
            if row.identity.is_some_and(|identity| identity != mark.identity) {
                return Err(self.refuse_reused_id(mark));
            }
            let answer = self.state.first_answer(&mark.id, row);
            let first = row.revision;
            self.first = Some(first);
            return Ok(RequestLookup::Answered(answer));
        }

        if mark.not_after < self.now() {
            return Err(Refusal::RequestTooOld { request: request() });
        }
        self.check_request_window(&mark.id, mark.not_after)?;
        match self.check_outcome_capacity(&mark.id, mark.answered_below) {
            Ok(()) => Ok(RequestLookup::Recorded),
            Err(Refusal::TooManyOutcomes { limit })
                if limit == limits::OUTCOMES_MAX as u64 && releases_resources(command) =>
            {
                Ok(RequestLookup::Unrecorded)
            }
            Err(refusal) => Err(refusal),
        }
    }

    /// Returns the refusal for a request whose ID, given in `mark`, was already used by a different request. If the
    /// refused request is a retry, also keeps the ID reserved until that request expires, so that a delayed earlier
    /// attempt is refused too.
    fn refuse_reused_id(&mut self, mark: &RequestMark) -> Refusal {
        let row = self.state.outcome(&mark.id).expect("the caller has found the row");
        let longer = row.lives_until < mark.not_after && self.check_request_window(&mark.id, mark.not_after).is_ok();
        if mark.retry && longer {
            let row = OutcomeRow { lives_until: mark.not_after, ..row.clone() };
            self.state.put_outcome(&mark.id, row);
        }
        Refusal::RequestIdReused { request: mark.id.clone() }
    }

    /// Refuses a request whose `not_after` time, the end of its retry window, is too far in the future.
    pub(super) fn check_request_window(&self, id: &RequestId, not_after: LogTime) -> Result<(), Refusal> {
        let latest = self.now() + limits::REQUEST_WINDOW_MAX.plus(limits::REQUEST_TIME_AGE_MAX);
        if not_after > latest { Err(Refusal::WindowTooLong { request: id.clone(), latest }) } else { Ok(()) }
    }

    /// Refuses a request if the table of responses stored for retries, or this client's share of it, is full. The
    /// client has acknowledged the responses with sequence numbers below `answered_below`, so they do not count toward
    /// its share.
    pub(super) fn check_outcome_capacity(&self, id: &RequestId, answered_below: u64) -> Result<(), Refusal> {
        validate_request_id(id)?;
        if let RequestId::Numbered { client, .. } = id
            && let Some(row) = self.state.clients.get(client)
            && row.rows >= limits::OUTCOMES_PER_CLIENT_MAX as u64
        {
            let first = self.state.recorded_sequence_numbers(client).next();
            if first.is_none_or(|seq| seq >= answered_below) {
                return Err(Refusal::TooManyOutcomes { limit: limits::OUTCOMES_PER_CLIENT_MAX as u64 });
            }
        }
        if self.state.outcomes.len() >= limits::OUTCOMES_MAX {
            return Err(Refusal::TooManyOutcomes { limit: limits::OUTCOMES_MAX as u64 });
        }
        Ok(())
    }

    /// Returns `true` if the client has acknowledged the response to this request.
    pub(super) fn is_acknowledged(&self, id: &RequestId) -> bool {
        match id {
            RequestId::Numbered { client, seq } => {
                self.state.clients.get(client).is_some_and(|row| *seq < row.answered_below)
            }
            RequestId::Named(_) => false,
        }
    }

    fn record_outcome(&mut self, mark: &RequestMark, result: &Result<Outcome, Refusal>) {
        let record = match result {
            Ok(outcome) => outcome_to_record(outcome),
            Err(refusal) if mark.retry && !refusal.is_unrecorded() => {
                let whole = refusal.is_recorded_whole().then(|| Box::new(refusal.clone()));
                Some(Record::Refused { code: refusal.code(), refusal: whole })
            }
            Err(_) => None,
        };
        let Some(record) = record else { return };
        if let RequestId::Numbered { client, .. } = &mark.id {
            self.remove_acknowledged_outcomes(client, mark);
        }
        // Keep the row until the waiter ends or the grant is renewed, since the client may not have its response before
        // then.
        let waits = matches!(record, Record::Waiting { .. } | Record::Granted { .. });
        let lives_until = if waits { LogTime::MAX } else { mark.not_after };
        let identity = Some(mark.identity);
        let revision = self.moment.revision;
        let row = OutcomeRow { identity, not_after: mark.not_after, lives_until, record, revision };
        self.state.put_outcome(&mark.id, row);
    }

    /// Deletes the responses that were stored for a client's retries and that it has now acknowledged in `mark`, the
    /// metadata of its current request. Also records the sequence number up to which it has acknowledged them.
    fn remove_acknowledged_outcomes(&mut self, client: &crate::id::ClientId, mark: &RequestMark) {
        self.state.change_client(client, |row| {
            row.answered_below = row.answered_below.max(mark.answered_below);
            row.lives_until = row.lives_until.max(mark.not_after);
        });
        self.state.remove_outcomes_below(client, mark.answered_below);
    }

    /// Updates the response stored for retries of a request, and its expiry time. Does nothing if none is stored.
    pub(super) fn update_outcome(&mut self, id: &RequestId, record: Record, lives_until: LogTime) {
        let revision = self.moment.revision;
        self.state.change_outcome(id, |row| {
            row.lives_until = lives_until.max(row.not_after);
            if row.record != record {
                (row.record, row.revision) = (record, revision);
            }
        });
    }
}

impl State {
    /// Reconstructs the response to a retried request from its stored response and the current state.
    ///
    /// # Errors
    /// Returns a refusal if the original request was refused, its wait ended without a worker, or its lease has ended.
    pub fn first_answer(&self, id: &RequestId, row: &OutcomeRow) -> Result<Outcome, Refusal> {
        let request = id.clone();
        match row.record.clone() {
            Record::Waiting { waiter } => {
                let waiting = self.waiters.get(&waiter).expect("a request that is recorded as waiting is in the queue");
                Ok(Outcome::Queued { waiter, expires_at: waiting.expires_at })
            }
            Record::Granted { worker, epoch } => self.live_grant(worker, epoch).map(Outcome::Granted),
            Record::Cancelled => Err(Refusal::RequestCancelled { request }),
            Record::Dropped => Err(Refusal::WaiterDropped { request }),
            Record::Expired => Err(Refusal::WaiterExpired { request }),
            Record::PoolGone { pool } => Err(Refusal::PoolDeleted { pool }),
            Record::Returned { worker, return_id } => Ok(Outcome::ReturnBegun { worker, return_id }),
            Record::PoolSaved { pool, generation } => Ok(Outcome::PoolSaved { pool, generation }),
            Record::PoolDeleted { pool } => Ok(Outcome::PoolDeleted { pool }),
            Record::Operated { worker, generation, state } => Ok(Outcome::Operated { worker, generation, state }),
            Record::Revoked { worker, generation, state, removed } => {
                Ok(Outcome::Revoked { worker, generation, state, removed })
            }
            Record::JobKeyUnblocked { pool, key } => Ok(Outcome::JobKeyUnfenced { pool, key }),
            Record::ProbeResumed { pool, probe } => Ok(Outcome::ProbeResumed { pool, probe }),
            Record::JobKeyBlocked { refusal } => Err(*refusal),
            Record::Cancellation { was } => Ok(Outcome::AcquireCancelled { was }),
            Record::Refused { refusal: Some(refusal), .. } => Err(*refusal),
            Record::Refused { code, refusal: None } => Err(Refusal::RefusedBefore { code, revision: row.revision }),
            Record::GrantedAll { leases } => {
                let grants = leases.into_iter().map(|(worker, epoch)| self.live_grant(worker, epoch));
                grants.collect::<Result<_, _>>().map(Outcome::GrantedAll)
            }
        }
    }

    /// Returns the details of the lease with this epoch, or a refusal if the lease has ended.
    fn live_grant(&self, worker: WorkerId, epoch: Token) -> Result<Grant, Refusal> {
        self.grant(&worker, epoch).ok_or_else(|| {
            let end = self.workers.get(&worker).and_then(|worker| lease_end(worker, epoch));
            Refusal::LeaseEnded { worker, epoch, end }
        })
    }
}

/// Returns how the lease with this epoch ended, if it was the worker's last lease.
fn lease_end(worker: &Worker, epoch: Token) -> Option<LeaseEnd> {
    let last = worker.last_lease.as_ref().filter(|last| last.epoch == epoch)?;
    Some(LeaseEnd { job: last.job.clone(), cause: last.cause, return_id: last.return_id })
}

/// Returns `true` if the command ends a lease or a queued request. Such commands execute even if there is no room to
/// store their response for retries.
const fn releases_resources(command: &Command) -> bool {
    matches!(command, Command::BeginReturn { .. } | Command::ReturnAfterExit { .. } | Command::CancelAcquire { .. })
}

/// Returns `true` if the command's response is stored under its request ID, so that a retry can be answered from it.
fn is_outcome_recorded(command: &Command) -> bool {
    match command {
        Command::CreatePool { .. }
        | Command::UpdatePool { .. }
        | Command::DeletePool { .. }
        | Command::AcquireWorker(_)
        | Command::AcquireWorkers { .. }
        | Command::CancelAcquire { .. }
        | Command::BeginReturn { .. }
        | Command::ReturnAfterExit { .. }
        | Command::UnfenceJobKey { .. }
        | Command::ResumeProbe { .. }
        | Command::Operate { .. } => true,
        Command::Bootstrap(_)
        | Command::OpenSession(_)
        | Command::OpenSessionWithDetails(..)
        | Command::EndSession { .. }
        | Command::RenewLeases { .. }
        | Command::EndLease { .. }
        | Command::ReportProgress { .. }
        | Command::CompleteCleaning { .. }
        | Command::EndRun { .. }
        | Command::Admit { .. }
        | Command::BeginIdleCheck { .. }
        | Command::RetryWorker { .. }
        | Command::GiveUpWorker { .. }
        | Command::RemoveWorker { .. }
        | Command::RecheckWorker { .. }
        | Command::CheckWorker { .. }
        | Command::AcknowledgeRetired { .. }
        | Command::DropWaiter { .. }
        | Command::ExpireWaiter { .. }
        | Command::GrantOwed { .. }
        | Command::EmptyPool { .. }
        | Command::Trim { .. }
        | Command::ReportDigest { .. }
        | Command::Tick
        | Command::RaiseFeatureLevel { .. }
        | Command::CreateAccount(_)
        | Command::CreateTeamAccount { .. }
        | Command::RemoveAccount { .. }
        | Command::RevokeAccount { .. }
        | Command::RestoreObligations { .. }
        | Command::StopJob { .. }
        | Command::ReturnJob(_)
        | Command::ReportEnteredJob { .. }
        | Command::ClaimGrants { .. }
        | Command::VisitJob { .. }
        | Command::AskToMakeWay { .. }
        | Command::ManageHosts { .. }
        | Command::AdvanceHost { .. }
        | Command::DescribeJob { .. } => false,
    }
}

/// Converts a command's result to the compact record that is stored for retries, or returns `None` if results of this
/// kind are not stored.
fn outcome_to_record(outcome: &Outcome) -> Option<Record> {
    // Match by reference, because only a small part of a grant is stored.
    Some(match outcome {
        Outcome::Granted(grant) => Record::Granted { worker: grant.worker.clone(), epoch: grant.epoch },
        Outcome::Queued { waiter, .. } => Record::Waiting { waiter: *waiter },
        Outcome::AcquireCancelled { was } => Record::Cancellation { was: was.clone() },
        Outcome::ReturnBegun { worker, return_id } => {
            Record::Returned { worker: worker.clone(), return_id: *return_id }
        }
        Outcome::PoolSaved { pool, generation } => Record::PoolSaved { pool: pool.clone(), generation: *generation },
        Outcome::PoolDeleted { pool } => Record::PoolDeleted { pool: pool.clone() },
        Outcome::Operated { worker, generation, state } => {
            Record::Operated { worker: worker.clone(), generation: *generation, state: *state }
        }
        Outcome::Revoked { worker, generation, state, removed } => {
            Record::Revoked { worker: worker.clone(), generation: *generation, state: *state, removed: removed.clone() }
        }
        Outcome::JobKeyUnfenced { pool, key } => Record::JobKeyUnblocked { pool: pool.clone(), key: key.clone() },
        Outcome::ProbeResumed { pool, probe } => Record::ProbeResumed { pool: pool.clone(), probe: probe.clone() },
        Outcome::GrantedAll(grants) => {
            let leases = grants.iter().map(|grant| (grant.worker.clone(), grant.epoch)).collect();
            Record::GrantedAll { leases }
        }
        Outcome::Bootstrapped
        | Outcome::SessionOpened(_)
        | Outcome::SessionEnded { .. }
        | Outcome::Renewed { .. }
        | Outcome::LeaseEnded { .. }
        | Outcome::ProgressNoted { .. }
        | Outcome::CleaningCompleted { .. }
        | Outcome::Moved { .. }
        | Outcome::WorkerRemoved { .. }
        | Outcome::RetiredAcknowledged { .. }
        | Outcome::WaiterEnded { .. }
        | Outcome::GrantsMade { .. }
        | Outcome::Trimmed { .. }
        | Outcome::DigestNoted
        | Outcome::Ticked
        | Outcome::GrantsClaimed
        | Outcome::FeatureLevelRaised { .. }
        | Outcome::AccountMade { .. }
        | Outcome::AccountRemoved { .. }
        | Outcome::ObligationsRestored { .. }
        | Outcome::JobVisited { .. }
        | Outcome::AskedToMakeWay { .. }
        | Outcome::HostsChanged { .. }
        | Outcome::JobDescribed { .. } => return None,
    })
}

/// Validates a request ID, which must not contain the zero byte that terminates it in a row key.
fn validate_request_id(id: &RequestId) -> Result<(), Refusal> {
    let mut violations = Violations::default();
    match id {
        RequestId::Numbered { client, .. } => {
            violations.check_name("request_id", client.as_str(), limits::ID_BYTES_MAX)
        }
        RequestId::Named(name) => violations.check_name("request_id", name, limits::ID_BYTES_MAX),
    }
    violations.into_result()
}
