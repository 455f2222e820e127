//! The state that a replica's gRPC services share, with helpers for proposing commands, reading state and building
//! responses.

pub(crate) mod request_spans;

use std::sync::Arc;
use std::time::{Duration, Instant};

use remuda_registry::{Command, Outcome, Refusal, Request, Revision};
use remuda_wire::{reasons, v1};
use tokio_util::sync::CancellationToken;
use tonic::{Response, Status};

use crate::access::{self, About, Access, RelayLimits};
use crate::callbacks::Callbacks;
use crate::config::ServerConfig;
use crate::diagnostics::minute_statistics::Minutes;
use crate::diagnostics::refused_agents::RefusedAgents;
use crate::diagnostics::unreachable_agents::UnreachableAgents;
use crate::failure::Failure;
use crate::health::monitor::HealthMonitor;
use crate::hub::Hub;
use crate::lists::pagination::{Page, PageToken, Pages};
use crate::metrics::Metrics;
use crate::raft::Node;
use crate::raft::propose::{Committed, ProposeError, Proposed};
use crate::replica::request_spans::JobSpans;
use crate::tasks::backups::Backups;
use crate::tasks::liveness::Liveness;
use crate::tasks::liveness::open_acquires::OpenAcquires;
use crate::tasks::renewals::Renewals;
use crate::tasks::waiting_calls::WaitingCalls;

/// How often a call checks whether the cluster has reached its minimum feature level.
const LEVEL_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The components of a running replica that its services share.
pub struct Replica {
    /// The Raft node, which also gives access to the replicated state.
    pub node: Node,
    /// The hub that distributes applied events to streams and waiting calls.
    pub hub: Arc<Hub>,
    /// The tracker for agent heartbeats and waiting acquires.
    pub liveness: Arc<Liveness>,
    /// The queue that batches lease renewals.
    pub renewals: Arc<Renewals>,
    /// The acquire calls that are waiting on this replica.
    pub acquires: Arc<OpenAcquires>,
    /// The signal that wakes waiting calls and streams when this replica loses contact with the leader.
    pub waiting_calls: Arc<WaitingCalls>,
    /// The snapshots of paginated lists that are in progress.
    pub pages: Arc<Pages>,
    /// The authentication and authorization of callers.
    pub access: Arc<Access>,
    /// The replica's Prometheus metrics.
    pub metrics: Arc<Metrics>,
    /// Per-minute statistics for the last hour of each pool.
    pub minutes: Arc<Minutes>,
    /// The agents whose recent attempts to register their workers were refused.
    pub refused_agents: Arc<RefusedAgents>,
    /// The agents to which this replica could not relay a connection.
    pub unreachable_agents: Arc<UnreachableAgents>,
    /// The callbacks that this replica awaits, and the agents that it can ask for one.
    pub(crate) callbacks: Arc<Callbacks>,
    /// The limits on this replica's connections to agents.
    pub(crate) relay_limits: RelayLimits,
    /// The scheduled backups.
    pub backups: Arc<Backups>,
    /// The health monitor for this replica and its cluster.
    pub health: Arc<HealthMonitor>,
    /// The replica's configuration.
    pub settings: ServerConfig,
    /// A token that is cancelled when the replica stops accepting calls.
    pub closing: CancellationToken,
}

/// The outcome of a committed command.
pub struct WriteResult {
    /// The revision at which the command took effect. For a retry, this is the revision of the original request.
    pub revision: Revision,
    /// The result of applying the command.
    pub outcome: Outcome,
}

/// The properties of a request that are needed, along with its outcome, to build the response.
#[derive(Clone, Copy)]
struct RequestKind {
    command: &'static str,
    is_acquire: bool,
    is_retry: bool,
}

/// The minimum revision that a read is guaranteed to see, as established before the read looks at the state.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReadPoint {
    stale: bool,
    /// The minimum revision of the data that the read sees.
    min_revision_seen: Revision,
}

impl Replica {
    /// Fails with `UPGRADE_UNFINISHED` if the cluster is below the feature level `needed`. Call this before proposing
    /// anything that the previous release would apply differently.
    pub(crate) fn require_feature_level(&self, needed: u32) -> Result<(), Failure> {
        let current = self.node.read(remuda_registry::State::feature_level);
        if current >= needed {
            Ok(())
        } else {
            Err(remuda_registry::refusal::Refusal::LevelTooLow { current, needed }.into())
        }
    }

    /// Builds the header for a response that reflects `revision`.
    pub fn header(&self, revision: Revision, stale: bool) -> v1::ResponseHeader {
        let leadership = self.node.leadership().borrow().clone();
        let leader = leadership.leader.as_ref();
        v1::ResponseHeader {
            cluster_id: self.node.cluster_id(),
            revision: revision.0,
            term: leadership.term,
            served_by: self.node.replica_id().0,
            leader_endpoint: leader.map(|leader| leader.client.clone()).unwrap_or_default(),
            leader_term: leader.map_or(0, |leader| leader.term),
            log_time_ms: self.node.clock().now().0,
            stale,
        }
    }

    /// Converts a handler's result to a gRPC response.
    ///
    /// # Errors
    /// Returns the gRPC status of the failure if the handler failed.
    pub fn respond<T>(&self, result: Result<T, Failure>) -> Result<Response<T>, Status> {
        result.map(Response::new).map_err(|failure| self.status(failure))
    }

    /// Converts a failure to a gRPC status that carries this replica's current response header.
    pub fn status(&self, mut failure: Failure) -> Status {
        if failure.reason == reasons::NO_LEADER
            && let Some(age) = self.node.contact_age()
        {
            failure = failure.with(reasons::CONTACT_AGE_FACT, age.as_millis());
        }
        if let Some(limit) = failure.limit_name() {
            self.metrics.count_limit_refusal(limit);
        }

        let revision = failure.revision.unwrap_or_else(|| self.node.applied().borrow().revision);
        failure.status(&self.header(revision, false))
    }

    /// Converts a failure to the error message for one call on a multiplexed stream.
    pub(crate) fn call_failure(&self, failure: Failure) -> v1::CallFailure {
        let status = self.status(failure);
        let code = status.code() as i32;
        let message = status.message().to_owned();
        v1::CallFailure { code, message, details: status.details().to_vec() }
    }

    /// Checks that this replica is in contact with a leader.
    ///
    /// # Errors
    /// Fails with `NO_LEADER` if there has been no contact for longer than an election takes.
    pub(crate) fn check_contact(&self) -> Result<(), Failure> {
        if self.health.has_contact() {
            Ok(())
        } else {
            Err(Failure::new(reasons::NO_LEADER, "no contact with a leader for longer than an election takes"))
        }
    }

    /// Waits until the cluster has raised itself to the lowest feature level at which it serves. This returns at once
    /// unless the cluster has data of a release before 0.6.0, or this replica is still replaying the start of the log.
    ///
    /// # Errors
    /// Fails with `NO_LEADER`, or with `NOT_ACCEPTED` if a member is too old for that level. Both are temporary errors,
    /// so clients and agents repeat their calls, and no job's outcome is lost during the upgrade.
    pub(crate) async fn wait_for_minimum_level(&self, deadline: Instant) -> Result<(), Failure> {
        while !self.node.has_minimum_level() {
            self.node.read_index(deadline).await?;
            if self.node.has_minimum_level() {
                break;
            }

            if let Some(why) = self.node.minimum_level_obstacle() {
                return Err(Failure::new(reasons::NOT_ACCEPTED, why));
            }
            if Instant::now() + LEVEL_POLL_INTERVAL >= deadline {
                return Err(Failure::deadline(false));
            }
            tokio::time::sleep(LEVEL_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Checks that there is enough disk space for a request that makes the state grow. One replica with room is enough,
    /// because a write reaches every disk whichever replica accepts it.
    ///
    /// # Errors
    /// Fails with `DISK_LOW` if the free space of every replica that responds is below its reserve.
    pub fn check_disk(&self) -> Result<(), Failure> {
        if !self.health.accepts_leases() {
            return Err(Failure::new(reasons::DISK_LOW, "the replicas have too little free disk space"));
        }
        Ok(())
    }

    /// Prepares for a read by waiting until this replica's state is as fresh as `options` require. Then checks, using
    /// that state, that the caller may access the resource `about`.
    ///
    /// # Errors
    /// Fails with `NO_LEADER` or `LOG_BEHIND` if the replica cannot catch up, or with an access error such as
    /// `ROLE_MISSING`.
    pub(crate) async fn prepare_read(
        &self,
        about: About<'_>,
        options: Option<&v1::ReadOptions>,
        deadline: Instant,
    ) -> Result<ReadPoint, Failure> {
        let options = options.copied().unwrap_or_default();
        let stale = options.consistency() == v1::Consistency::Stale;
        if !stale {
            self.node.read_index(deadline).await?;
        }
        self.node.wait_applied(Revision(options.min_revision), deadline).await?;
        access::check(&self.node, about)?;
        Ok(ReadPoint { stale, min_revision_seen: self.node.applied().borrow().revision })
    }

    /// Builds the response header for a read. `point` is the result of `prepare_read`, and `shown` is the revision of
    /// the state from which the data was read.
    ///
    /// The in-memory state may be ahead of the applied revision, so `shown` must come from the state itself. Entries
    /// without commands do not advance the state's revision, so `shown` may also be lower than the read point.
    ///
    /// # Errors
    /// Fails if the caller's account no longer exists. This is checked again because the data may be newer than the
    /// state that authorized the read.
    pub(crate) fn read_header(&self, point: ReadPoint, shown: Revision) -> Result<v1::ResponseHeader, Failure> {
        access::check(&self.node, About::None)?;
        Ok(self.header(shown.max(point.min_revision_seen), point.stale))
    }

    /// Checks that the caller may list the resource `about`, and returns the database snapshot and position from which
    /// to read a page. With a `token`, this continues an earlier list. Without one, it starts a new list.
    ///
    /// # Errors
    /// Fails with `PAGE_EXPIRED` if the token's snapshot is gone, or for the same reasons as
    /// [`prepare_read`](Self::prepare_read).
    pub async fn page(
        &self,
        about: About<'_>,
        token: Option<PageToken>,
        query: u64,
        read: Option<&v1::ReadOptions>,
        deadline: Instant,
    ) -> Result<Page, Failure> {
        if let Some(token) = token {
            let turn = self.access.read_turn().await;
            access::check(&self.node, about)?;
            return Ok(self.pages.resume(token)?.during(turn));
        }

        self.prepare_read(about, read, deadline).await?;
        let turn = self.access.read_turn().await;
        let rows = self.node.rows().await?;
        // Check access again, because the rows may be newer than the state that authorized the read.
        access::check(&self.node, about)?;
        Ok(Page::first(rows, query).during(turn))
    }

    /// Builds the response header for a page of a list.
    pub(crate) fn page_header(&self, page: &Page, read: Option<&v1::ReadOptions>) -> v1::ResponseHeader {
        let stale = read.is_some_and(|read| read.consistency() == v1::Consistency::Stale);
        self.header(page.rows.revision(), stale)
    }

    /// Proposes one request and waits for its outcome.
    ///
    /// # Errors
    /// Fails if the request is not authorized, the registry refuses it, or replication does not complete.
    pub async fn propose(&self, request: Request, deadline: Instant) -> Result<WriteResult, Failure> {
        let mut answers = self.propose_all(vec![request], deadline).await;
        answers.pop().expect("a proposal of one request has one response")
    }

    /// Proposes the caller's requests together and in order. Returns one result per request, with the same errors as
    /// [`propose`](Self::propose).
    pub(crate) async fn propose_all(
        &self,
        requests: Vec<Request>,
        deadline: Instant,
    ) -> Vec<Result<WriteResult, Failure>> {
        if requests.is_empty() || Instant::now() >= deadline {
            return requests.iter().map(|_| Err(Failure::deadline(false))).collect();
        }
        let is_serving = self.wait_for_minimum_level(deadline).await;
        let _share = match is_serving.and_then(|()| self.access.take_commands(requests.len())) {
            Ok(share) => share,
            Err(failure) => return requests.iter().map(|_| Err(failure.clone())).collect(),
        };
        let caller = access::caller();
        let kinds: Vec<RequestKind> = requests.iter().map(RequestKind::of).collect();
        let spans = JobSpans::open(&requests);
        let (admitted, authorized) = self.access.admit_all(&caller, &self.node, requests);
        let proposer = caller.account().cloned();
        let answers =
            if admitted.is_empty() { Vec::new() } else { self.node.propose_for(proposer, admitted, deadline).await };
        let unanswered = || Err(ProposeError::Unknown { reason: "no answer".to_owned() });
        let mut answers = answers.into_iter().chain(std::iter::repeat_with(unanswered));
        let result = |(kind, authorized): (RequestKind, Result<(), Failure>)| {
            authorized?;
            self.write_result(kind, answers.next().expect("the iterator is infinite"), deadline)
        };
        let results: Vec<_> = kinds.into_iter().zip(authorized).map(result).collect();

        spans.close(|position| results[position].as_ref().map(|done| done.revision));
        results
    }

    fn write_result(&self, kind: RequestKind, answer: Proposed, deadline: Instant) -> Result<WriteResult, Failure> {
        match answer {
            Ok(Committed { revision, result: Ok(outcome), first, .. }) => {
                Ok(WriteResult { revision: first.unwrap_or(revision), outcome })
            }
            Ok(Committed { revision, result: Err(refusal), first, .. }) => {
                self.metrics.count_refusal(kind.command, &refusal);
                // The header has the revision of the original response, while `decided_revision` is that of this log
                // entry.
                Err(refusal_to_failure(refusal, kind, revision, first).with("decided_revision", revision.0))
            }
            Err(error) => {
                self.metrics.count_failed_proposal(&error);
                let late = Instant::now() >= deadline;
                Err(if late { Failure::deadline(!error.is_absent()) } else { error.into() })
            }
        }
    }
}

impl RequestKind {
    fn of(request: &Request) -> Self {
        Self {
            command: request.command.name(),
            is_acquire: matches!(request.command, Command::AcquireWorker(_) | Command::AcquireWorkers { .. }),
            is_retry: request.mark.as_ref().is_some_and(|mark| mark.retry),
        }
    }
}

/// Converts the state machine's refusal of a command at `revision` to the call's error. If the request is a retry,
/// `first` is the revision of the original response.
///
/// Like a repeated success, a repeated refusal reports the original revision. The exception is an acquire whose lease
/// has since ended, which reports `revision` and gives the original only in `first_revision`.
fn refusal_to_failure(refusal: Refusal, kind: RequestKind, revision: Revision, first: Option<Revision>) -> Failure {
    let lease_over = kind.is_acquire && matches!(refusal, Refusal::LeaseEnded { .. });
    // An earlier attempt may have taken effect, or may still do so. This refusal says nothing about that attempt.
    let unknown = kind.is_retry && refusal.is_unrecorded();
    let failure = Failure::from(refusal).decided_at(first.filter(|_| !lease_over).unwrap_or(revision));
    let failure = if unknown { failure.outcome_unknown() } else { failure };
    match first {
        Some(first) => failure.with("first_revision", first),
        None => failure,
    }
}
