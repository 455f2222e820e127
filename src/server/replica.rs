//! A running replica, as its services see it: what they share, how they propose and read, and how they answer.
//!
//! Never here: what a call means.

use std::sync::Arc;
use std::time::Instant;

use remuda_registry::{Command, Outcome, Refusal, Request, Revision};
use remuda_wire::{reasons, v1};
use tokio_util::sync::CancellationToken;
use tonic::{Response, Status};

use crate::access::{self, About, Access};
use crate::backups::Backups;
use crate::config::ServerConfig;
use crate::failure::Failure;
use crate::health::monitor::HealthMonitor;
use crate::hub::Hub;
use crate::liveness::Liveness;
use crate::metrics::Metrics;
use crate::minutes::Minutes;
use crate::open_acquires::OpenAcquires;
use crate::pages::{Page, PageToken, Pages};
use crate::raft::Node;
use crate::raft::propose::{Committed, ProposeError, Proposed};
use crate::renewals::Renewals;

/// One running replica.
pub struct Replica {
    /// Replication, and the state.
    pub node: Node,
    /// Events and wake-ups.
    pub hub: Arc<Hub>,
    /// Agents' sessions.
    pub liveness: Arc<Liveness>,
    /// Renewals of this tick.
    pub renewals: Arc<Renewals>,
    /// Acquire calls that wait here.
    pub acquires: Arc<OpenAcquires>,
    /// Lists under way.
    pub pages: Arc<Pages>,
    /// Who may do what.
    pub access: Arc<Access>,
    /// All metrics.
    pub metrics: Arc<Metrics>,
    /// The last hour of each pool.
    pub minutes: Arc<Minutes>,
    /// Scheduled backups, if there are any.
    pub backups: Option<Arc<Backups>>,
    /// How this replica and the cluster are.
    pub health: Arc<HealthMonitor>,
    /// Settings.
    pub settings: ServerConfig,
    /// Cancelled once the replica stops accepting calls.
    pub closing: CancellationToken,
}

/// The outcome of a committed command.
pub struct WriteResult {
    /// Its revision; a retry's is that of the first answer.
    pub revision: Revision,
    /// What it did.
    pub outcome: Outcome,
}

/// What the answer to a request depends on, beside its outcome.
#[derive(Clone, Copy)]
struct RequestKind {
    command: &'static str,
    is_acquire: bool,
    is_retry: bool,
}

/// The revision from which a read may be answered.
#[derive(Debug, Clone, Copy)]
pub struct ReadPoint {
    stale: bool,
    /// What is read is at this revision or later.
    least: Revision,
}

impl Replica {
    /// The header of an answer that reflects `revision`.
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

    /// The gRPC answer of a call.
    ///
    /// # Errors
    /// The status of a failure.
    pub fn respond<T>(&self, answer: Result<T, Failure>) -> Result<Response<T>, Status> {
        answer.map(Response::new).map_err(|failure| self.status(failure))
    }

    /// The status of a failure, as made here and now.
    pub fn status(&self, failure: Failure) -> Status {
        let revision = failure.revision.unwrap_or_else(|| self.node.applied().borrow().revision);
        failure.status(&self.header(revision, false))
    }

    /// The same as an answer on a stream.
    pub fn call_failure(&self, failure: Failure) -> v1::CallFailure {
        let status = self.status(failure);
        let (code, message) = (status.code() as i32, status.message().to_owned());
        v1::CallFailure { code, message, details: status.details().to_vec() }
    }

    /// Fails where this replica has had no contact with a leader for longer than an election takes.
    ///
    /// # Errors
    /// NO_LEADER.
    pub fn check_contact(&self) -> Result<(), Failure> {
        if self.health.has_contact() {
            Ok(())
        } else {
            Err(Failure::new(reasons::NO_LEADER, "no contact with a leader for longer than an election takes"))
        }
    }

    /// Fails where replicas of an earlier release could still have to read the command.
    ///
    /// # Errors
    /// UPGRADE_UNFINISHED.
    pub fn check_level(&self, command: &Command) -> Result<(), Failure> {
        let needed = command.feature_level();
        if needed > 0 && self.node.read(|state| state.feature_level()) < needed {
            let why = "this works once the upgrade of the cluster is finished";
            return Err(Failure::new(reasons::UPGRADE_UNFINISHED, why));
        }
        Ok(())
    }

    /// Fails where the disk is below its reserve: for what makes the state grow.
    ///
    /// # Errors
    /// DISK_LOW.
    pub fn check_disk(&self) -> Result<(), Failure> {
        if self.node.disk_is_low() {
            return Err(Failure::new(reasons::DISK_LOW, "this replica has too little free disk space"));
        }
        Ok(())
    }

    /// Waits until this replica's state is as fresh as a read asks, and judges by it whether the caller may read.
    ///
    /// # Errors
    /// NO_LEADER, LOG_BEHIND; ROLE_MISSING and the like.
    pub async fn prepare_read(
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
        Ok(ReadPoint { stale, least: self.node.applied().borrow().revision })
    }

    /// The header of a read that showed the state of revision `shown`.
    ///
    /// The state in memory may be ahead of the applied revision, so only the state itself knows its revision. Entries
    /// without commands have none there, which is why it may be below that of the read point.
    ///
    /// # Errors
    /// The caller has no account any more: what was read may be newer than the state by which it was let in.
    pub fn read_header(&self, point: ReadPoint, shown: Revision) -> Result<v1::ResponseHeader, Failure> {
        access::check(&self.node, About::None)?;
        Ok(self.header(shown.max(point.least), point.stale))
    }

    /// The page that a list asks for: that of its token, or the first of a new list.
    ///
    /// # Errors
    /// PAGE_EXPIRED, and what reads can fail for.
    pub async fn page(
        &self,
        about: About<'_>,
        token: Option<PageToken>,
        query: u64,
        read: Option<&v1::ReadOptions>,
        deadline: Instant,
    ) -> Result<Page, Failure> {
        if let Some(token) = token {
            access::check(&self.node, about)?;
            return self.pages.resume(token);
        }
        self.prepare_read(about, read, deadline).await?;
        let rows = self.node.rows().await?;
        // They may be newer than the state by which the caller was let in.
        access::check(&self.node, about)?;
        Ok(Page::first(rows, query))
    }

    /// The header of a page of a list.
    pub fn page_header(&self, page: &Page, read: Option<&v1::ReadOptions>) -> v1::ResponseHeader {
        let stale = read.is_some_and(|read| read.consistency() == v1::Consistency::Stale);
        self.header(page.rows.revision(), stale)
    }

    /// Proposes one request.
    ///
    /// # Errors
    /// The registry's refusal, or why there is no answer.
    pub async fn propose(&self, request: Request, deadline: Instant) -> Result<WriteResult, Failure> {
        let mut answers = self.propose_all(vec![request], deadline).await;
        answers.pop().expect("one answer for one request")
    }

    /// Proposes requests of the caller together, in their order; one answer for each, which fails as [`propose`](Self::propose)
    /// does.
    pub async fn propose_all(&self, requests: Vec<Request>, deadline: Instant) -> Vec<Result<WriteResult, Failure>> {
        if requests.is_empty() || Instant::now() >= deadline {
            return requests.iter().map(|_| Err(Failure::deadline(false))).collect();
        }
        let _share = match self.access.take_commands(requests.len()) {
            Ok(share) => share,
            Err(failure) => return requests.iter().map(|_| Err(failure.clone())).collect(),
        };
        let caller = access::caller();
        let kinds: Vec<RequestKind> = requests.iter().map(RequestKind::of).collect();
        let (admitted, judged) = caller.admit_all(&self.node, requests);
        let proposer = caller.account().cloned();
        let answers =
            if admitted.is_empty() { Vec::new() } else { self.node.propose_for(proposer, admitted, deadline).await };
        let unanswered = || Err(ProposeError::Unknown { reason: "no answer".to_owned() });
        let mut answers = answers.into_iter().chain(std::iter::repeat_with(unanswered));
        let result = |(kind, judged): (RequestKind, Result<(), Failure>)| {
            judged?;
            self.write_result(kind, answers.next().expect("they have no end"), deadline)
        };
        kinds.into_iter().zip(judged).map(result).collect()
    }

    fn write_result(&self, kind: RequestKind, answer: Proposed, deadline: Instant) -> Result<WriteResult, Failure> {
        match answer {
            Ok(Committed { revision, result: Ok(outcome), first, .. }) => {
                Ok(WriteResult { revision: first.unwrap_or(revision), outcome })
            }
            Ok(Committed { revision, result: Err(refusal), first, .. }) => {
                self.metrics.count_refusal(kind.command, &refusal);
                // The header has the revision of the first answer, this field that of the entry.
                Err(refused(refusal, kind, revision, first).with("decided_revision", revision.0))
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

/// A refusal that was committed at `revision`, or `first` where the request had been answered there before.
///
/// A repeated refusal has the first answer's revision, as a repeated success does. The exception is an acquire whose
/// lease has ended since: it has the entry's revision, with the first answer's beside it.
fn refused(refusal: Refusal, kind: RequestKind, revision: Revision, first: Option<Revision>) -> Failure {
    let lease_over = kind.is_acquire && matches!(refusal, Refusal::LeaseEnded { .. });
    // An earlier copy may have been done, or may yet be: this refusal does not answer the request itself.
    let unknown = kind.is_retry && refusal.is_unrecorded();
    let failure = Failure::from(refusal).decided_at(first.filter(|_| !lease_over).unwrap_or(revision));
    let failure = if unknown { failure.outcome_unknown() } else { failure };
    match first {
        Some(first) => failure.with("first_revision", first),
        None => failure,
    }
}
