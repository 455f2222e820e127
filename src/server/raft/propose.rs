//! Proposals: how commands get to the leader's queue (`batch`), and what their callers hear.
//!
//! ```text
//!   Node::propose ──> [this replica leads] ──> queue ──> frame ──> log ──> apply ──> Committed
//!                └──> [it follows] ──one hop──> the leader's queue
//! ```
//!
//! Invariants
//! * `NoLeader` and `NotAccepted` mean that no entry with the command can exist. All other failures are `Unknown`: the
//!   command may still be applied later.
//!
//! Never here: which gRPC code an error becomes; retries.

use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use remuda_registry::frame::FrameError;
use remuda_registry::{AccountId, Frame, LogTime, Outcome, Refusal, ReplicaId, Request, Revision, SecretHash};
use remuda_transport::calls::Unanswered;
use remuda_wire::raft::v1 as peer;
use tonic::{Code, Status};

use super::net::answer;
use super::net::channel::MESSAGE_BYTES_MAX;
use super::node::{Election, Node};
use super::view::Leadership;

/// How long a call waits for a leader to be known: a usual election.
const ELECTION_PATIENCE: Duration = Duration::from_millis(1_500);
/// What a hop may take off the caller's deadline: the leader gives up first, so that its answer still arrives.
const HOP: Duration = Duration::from_millis(50);
/// Bytes of commands handed on in one call: what a peer takes, less what stands around them.
const FORWARDED_BYTES_MAX: usize = MESSAGE_BYTES_MAX - (64 << 10);

/// Where the leader is.
pub(super) enum LeaderLocation {
    /// It is this replica.
    Here,
    /// It is another.
    Elsewhere(LeaderHint),
}

/// The account on whose behalf something is proposed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Proposer {
    /// Its name.
    pub account: AccountId,
    /// SHA-256 of its secret: a new account of the same name is another one.
    pub secret: SecretHash,
}

/// A committed command with the registry's answer.
#[derive(Debug, Clone, PartialEq)]
pub struct Committed {
    /// The entry that holds the command.
    pub revision: Revision,
    /// The entry's term.
    pub term: u64,
    /// The command's position in its entry.
    pub ordinal: u32,
    /// What the registry answered. A refusal left every table as it was.
    pub result: Result<Outcome, Refusal>,
    /// The revision of the first answer, where the registry has repeated it.
    pub first: Option<Revision>,
}

/// Where the leader is believed to be.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaderHint {
    /// The leader.
    pub id: ReplicaId,
    /// Where clients reach it, `host:port`.
    pub client: String,
    /// The term in which it leads.
    pub term: u64,
}

/// Why there is no answer of the registry.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// No leader is known, or this replica was asked as the leader and is not. The command has no effect.
    #[error("no leader")]
    NoLeader {
        /// The replica that may lead.
        hint: Option<LeaderHint>,
    },
    /// The leader did not accept the command. It has no effect.
    #[error("not accepted: {reason}")]
    NotAccepted {
        /// For people.
        reason: String,
    },
    /// The command may have been applied, or may yet be.
    #[error("outcome unknown: {reason}")]
    Unknown {
        /// For people.
        reason: String,
    },
}

impl ProposeError {
    /// True where the command has no effect, now or later.
    pub fn is_absent(&self) -> bool {
        match self {
            ProposeError::NoLeader { .. } | ProposeError::NotAccepted { .. } => true,
            ProposeError::Unknown { .. } => false,
        }
    }
}

/// The answer for one request.
pub type Proposed = Result<Committed, ProposeError>;

impl Node {
    /// Proposes `requests` and answers each in the same order, by `deadline`. They keep their order, but others may
    /// come between them. A replica that does not lead passes them on to the leader.
    pub fn propose(&self, requests: Vec<Request>, deadline: Instant) -> BoxFuture<'static, Vec<Proposed>> {
        self.propose_for(None, requests, deadline)
    }

    /// As [`propose`](Self::propose), on behalf of an account: nothing is written once its removal was answered.
    pub fn propose_for(
        &self,
        proposer: Option<Proposer>,
        requests: Vec<Request>,
        deadline: Instant,
    ) -> BoxFuture<'static, Vec<Proposed>> {
        let node = self.clone();
        Box::pin(async move {
            match node.leader_location(deadline).await {
                Some(LeaderLocation::Elsewhere(leader)) => node.forward(leader, proposer, requests, deadline).await,
                Some(LeaderLocation::Here) => match node.vouch(proposer.as_ref()) {
                    Ok(term) => node.propose_here(term, requests, deadline).await,
                    Err(error) => vec![Err(error); requests.len()],
                },
                None => vec![Err(ProposeError::NoLeader { hint: None }); requests.len()],
            }
        })
    }

    /// Proposes `requests` only while this replica leads in `term`; else `NoLeader`. For the leader's own commands:
    /// those of a later term are its successor's.
    pub fn propose_in_term(
        &self,
        term: u64,
        requests: Vec<Request>,
        deadline: Instant,
    ) -> BoxFuture<'static, Vec<Proposed>> {
        let node = self.clone();
        Box::pin(async move { node.propose_here(Some(term), requests, deadline).await })
    }

    /// Proposes on this replica or not at all.
    pub(super) async fn propose_here(
        &self,
        term: Option<u64>,
        requests: Vec<Request>,
        deadline: Instant,
    ) -> Vec<Proposed> {
        self.hinted(self.inner.batcher.propose(term, requests, deadline).await)
    }

    /// The same for requests that a follower hands on in a frame.
    ///
    /// # Errors
    /// This replica does not understand them; nothing of them was proposed.
    pub(super) async fn propose_frame(
        &self,
        term: Option<u64>,
        frame: &[u8],
        deadline: Instant,
    ) -> Result<Vec<Proposed>, FrameError> {
        Ok(self.hinted(self.inner.batcher.propose_frame(term, frame, deadline).await?))
    }

    /// The term in which this replica, as the leader, may propose on behalf of an account; any where there is none. The leader
    /// of a term has applied every removal that was answered before, so none that it finds here was removed by then.
    ///
    /// # Errors
    /// Why it may not.
    pub(super) fn vouch(&self, proposer: Option<&Proposer>) -> Result<Option<u64>, ProposeError> {
        let Some(Proposer { account, secret }) = proposer else { return Ok(None) };
        let term = self.inner.clock.leads_in().ok_or(ProposeError::NoLeader { hint: None })?;
        match self.read_blocking(|state| state.role_of(account, secret, self.log_time(state))) {
            Some((_, false)) => Ok(Some(term)),
            // The replica that asked for it will know by the time of a retry.
            Some((_, true)) | None => {
                Err(ProposeError::NotAccepted { reason: format!("account {account} was removed or has expired") })
            }
        }
    }

    /// The answers with the leader as far as it is known.
    fn hinted(&self, mut answers: Vec<Proposed>) -> Vec<Proposed> {
        for answer in &mut answers {
            if let Err(ProposeError::NoLeader { hint }) = answer {
                *hint = self.hint();
            }
        }
        answers
    }

    /// Returns where the leader is. Waits a moment if none is known or the known one may have crashed, so that an election costs
    /// its callers no retry.
    pub(super) async fn leader_location(&self, deadline: Instant) -> Option<LeaderLocation> {
        let mut leadership = self.leadership();
        let mut link = self.inner.leader_link.subscribe();
        let is_usable =
            |leader: &LeaderHint| leader.id != self.replica_id() && !self.inner.leader_link.suspects(leader.term);
        let located = async {
            loop {
                let Leadership { leader, leads, .. } = leadership.borrow_and_update().clone();
                if leads {
                    return Some(LeaderLocation::Here);
                }
                if let Some(leader) = leader.filter(is_usable) {
                    return Some(LeaderLocation::Elsewhere(leader));
                }
                tokio::select! {
                    changed = leadership.changed() => changed.ok()?,
                    changed = link.changed() => changed.ok()?,
                }
            }
        };
        let patience = deadline.min(Instant::now() + ELECTION_PATIENCE);
        tokio::time::timeout_at(patience.into(), located).await.ok()?
    }

    /// Waits until this replica accepts commands, if it has just won an election. Its followers learn of the election, and forward
    /// commands to it, before the first entry of its term is applied.
    pub(super) async fn await_first_entry(&self, deadline: Instant) {
        if self.inner.clock.leads_in().is_some() {
            return;
        }
        let Some(Election { term, .. }) = self.election() else { return };
        let mut leadership = self.leadership();
        let settled = leadership.wait_for(|now| now.leads || now.term > term);
        let patience = deadline.min(Instant::now() + ELECTION_PATIENCE);
        // If the time runs out, the command is refused as usual.
        let _ = tokio::time::timeout_at(patience.into(), settled).await;
    }

    /// Hands `requests` to `leader`.
    async fn forward(
        &self,
        leader: LeaderHint,
        proposer: Option<Proposer>,
        requests: Vec<Request>,
        deadline: Instant,
    ) -> Vec<Proposed> {
        let count = requests.len();
        let frame = Frame { term: 0, stamp: LogTime::default(), wall_ms: 0, gap: false, requests };
        let frame = frame.encode();
        if frame.len() > FORWARDED_BYTES_MAX {
            let reason = format!("commands of {} bytes in one call are too many", frame.len());
            return vec![Err(ProposeError::NotAccepted { reason }); count];
        }
        let left = deadline.saturating_duration_since(Instant::now());
        let timeout_ms = u64::try_from(left.saturating_sub(HOP).as_millis()).unwrap_or(u64::MAX);
        let (account, secret) = proposer.map(|by| (by.account.to_string(), by.secret.0.to_vec())).unwrap_or_default();
        let (frame, account_secret_sha256) = (frame.into(), secret.into());
        let proposal = peer::Proposal { tag: 0, frame, timeout_ms, account, account_secret_sha256 };
        let handed = tokio::time::timeout_at(deadline.into(), self.hand_on(leader, proposal)).await;
        match handed.unwrap_or_else(|_| Err(unknown("the deadline passed before the leader answered"))) {
            Ok(answers) => {
                let mut answers: Vec<_> = answers.iter().map(|bytes| answer::decode(bytes)).collect();
                answers.resize(count, Err(unknown("the leader did not answer each command")));
                answers
            }
            Err(error) => vec![Err(error); count],
        }
    }

    /// The leader's answers to the commands of a proposal: over the stream that all calls share, or by a call of its own where the
    /// leader has an earlier release.
    async fn hand_on(&self, leader: LeaderHint, proposal: peer::Proposal) -> Result<Vec<Bytes>, ProposeError> {
        let not_reached = |reason| ProposeError::NotAccepted { reason };
        let (id, term) = (leader.id.0, leader.term);
        let answer = self.inner.proposals.send((id, term), proposal.clone(), || self.peer_client(id)).map_err(not_reached)?;
        let answered = match answer {
            Some(answer) => {
                answer.await.unwrap_or_else(|_| Err(Unanswered::Lost(tonic::Status::unavailable("it is gone"))))
            }
            None => Err(Unanswered::Unserved),
        };
        match answered {
            Ok(answer) if answer.refused.is_empty() => return Ok(answer.answers),
            Ok(answer) => return Err(ProposeError::NotAccepted { reason: answer.refused }),
            Err(Unanswered::Unsent(_)) => return Err(ProposeError::NoLeader { hint: Some(leader) }),
            Err(Unanswered::Lost(why)) => {
                return Err(unknown(&format!("the stream to the leader ended: {}", why.message())));
            }
            Err(Unanswered::Unserved) => {}
        }
        let (mut client, caller) = self.peer_client(id).map_err(not_reached)?;
        let peer::Proposal { frame, timeout_ms, account, account_secret_sha256, .. } = proposal;
        let message = peer::ProposeRequest { caller: Some(caller), frame, timeout_ms, account, account_secret_sha256 };
        let answered = client.propose(message).await.map_err(|status| what_failed(&status, Some(leader)))?;
        Ok(answered.into_inner().answers)
    }
}

/// Whether a failed call can have had an effect. The callee's own refusals come before any; so does a connection that
/// never was.
fn what_failed(status: &Status, hint: Option<LeaderHint>) -> ProposeError {
    match status.code() {
        Code::FailedPrecondition | Code::InvalidArgument | Code::Unimplemented => {
            ProposeError::NotAccepted { reason: status.message().to_owned() }
        }
        _ if never_connected(status) => ProposeError::NoLeader { hint },
        _ => unknown(&format!("the call to the leader failed: {}", status.message())),
    }
}

fn never_connected(status: &Status) -> bool {
    let mut cause = std::error::Error::source(status);
    while let Some(error) = cause {
        if error.is::<tonic::ConnectError>() {
            return true;
        }
        cause = error.source();
    }
    false
}

pub(super) fn unknown(reason: &str) -> ProposeError {
    ProposeError::Unknown { reason: reason.to_owned() }
}
