//! Batches lease renewals, so that all renewals that arrive within a short interval become one command.
//!
//! Each replica batches the renewals of its own clients. However many leases there are, the cluster normally writes at
//! most one command per replica and tick.
//!
//! The first renewal after an idle tick is proposed immediately, and later ones wait for the next tick. The tick after
//! a batch of one call is short, because a script that runs `remuda exec` repeatedly waits for each of its renewals.
//!
//! The coordinator proposes queued renewals before any commands that are due, so a lease does not expire while its
//! renewal is queued here.
//!
//! A job that had to queue cannot start until a renewal has claimed its lease, so such a renewal does not wait for a
//! tick. This happens only once for each lease.
//!
//! After a restore, a lease cannot be renewed until its worker's agent confirms it. In the meantime the holder is told,
//! after a short delay, that no extra time was granted. A refusal would make the holder give up the lease, and an
//! immediate response would make it retry in a tight loop.

use std::sync::Arc;
use std::task::Poll;
use std::time::Instant;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use remuda_registry::lease::{Lease, Renewal};
use remuda_registry::{Command, Millis, Outcome, Request, Revision, State};
use remuda_wire::convert::lease::{
    granted_renewal_to_proto, refused_renewal_to_proto, renew_after, unconfirmed_renewal_to_proto,
};
use remuda_wire::convert::worker::cordon_to_proto;
use remuda_wire::v1;
use tokio::sync::{Notify, oneshot};
use tokio_util::sync::CancellationToken;

use crate::failure::Failure;
use crate::metrics::Metrics;
use crate::raft::Node;
use crate::raft::propose::{Committed, ProposeError, Proposed};

/// Limits on batching and pacing lease renewals.
mod limits {
    use std::time::Duration;

    /// The minimum interval after a batch that has combined several calls.
    pub(super) const BATCH_INTERVAL: Duration = Duration::from_millis(100);
    /// The minimum interval after a batch of one call. Several callers soon share one, which lengthens the next.
    pub(super) const SINGLE_CALL_INTERVAL: Duration = Duration::from_millis(15);
    /// The maximum number of lease renewals in one command, chosen so that the log entry can be replicated within one
    /// batching interval.
    pub(super) const MAX_RENEWALS_PER_COMMAND: usize = 1_000;
    /// The number of leases in a renewal call that may be unknown to this replica before it stops proposing them to the
    /// Raft log. Above this limit, it catches up with the leader and refuses the unknown leases itself. A few are
    /// normal: a lease may have just ended, or be too new for this replica to know.
    pub(super) const MAX_MISSING_LEASES_PROPOSED: usize = 4;
    /// The timeout for committing a batch. Individual callers may give up earlier.
    pub(super) const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);
    /// The target rate of renewals across all leases.
    pub(super) const MAX_RENEWALS_PER_SECOND: u64 = 2_000;
    /// The delay before responding to the renewal of a lease that was restored from a backup and that the worker's
    /// agent has not confirmed yet. It must be short, because a client's attempt may time out after only 300 ms.
    pub(super) const UNCONFIRMED_LEASE_RESPONSE_DELAY: Duration = Duration::from_millis(200);
}

/// The renewals of one call, and the channel for their results.
struct RenewalRequest {
    renewals: Vec<Renewal>,
    reply: oneshot::Sender<Proposed>,
}

/// Queues lease renewals and proposes them in batches.
pub struct Renewals {
    node: Node,
    metrics: Arc<Metrics>,
    closing: CancellationToken,
    queue: Mutex<Vec<RenewalRequest>>,
    arrived: Notify,
    /// The lock that is held while renewals are moved from `queue` to the Raft leader's proposal queue, so that a
    /// concurrent caller can wait until they have arrived there.
    drain_lock: tokio::sync::Mutex<()>,
}

impl Renewals {
    /// Creates an empty renewal queue.
    pub fn new(node: Node, metrics: Arc<Metrics>, closing: CancellationToken) -> Arc<Self> {
        let queue = Mutex::default();
        let arrived = Notify::new();
        let drain_lock = tokio::sync::Mutex::default();
        Arc::new(Self { node, metrics, closing, queue, arrived, drain_lock })
    }

    /// Renews leases as part of the next batch, and returns one result per renewal.
    ///
    /// # Errors
    /// Fails if the batch as a whole is refused or is not committed before `deadline`.
    pub async fn renew(
        &self,
        renewals: Vec<Renewal>,
        deadline: Instant,
    ) -> Result<(Revision, Vec<v1::RenewalResult>), Failure> {
        let has_many_missing = self.node.read(|state| {
            let mut missing = renewals.iter().filter_map(|renewal| state.missing_lease_refusal(renewal));
            missing.nth(limits::MAX_MISSING_LEASES_PROPOSED).is_some()
        });
        if !has_many_missing {
            return self.renew_through_log(renewals, deadline).await;
        }

        // A lease that is missing after a read barrier has ended or never existed, so refusing it needs no log entry.
        let barrier = self.node.read_index(deadline).await?;
        let (read_at, refusals): (_, Vec<_>) = self.node.read(|state| {
            (state.revision(), renewals.iter().map(|renewal| state.missing_lease_refusal(renewal)).collect())
        });

        let existing = renewals.iter().zip(&refusals).filter(|(_, refusal)| refusal.is_none());
        let existing: Vec<_> = existing.map(|(renewal, _)| renewal.clone()).collect();
        let (revision, results) = if existing.is_empty() {
            (barrier.max(read_at), Vec::new())
        } else {
            self.renew_through_log(existing, deadline).await?
        };

        let mut results = results.into_iter();
        let merged = renewals.iter().zip(refusals).filter_map(|(renewal, refusal)| match refusal {
            Some(refusal) => Some(refused_renewal_to_proto(renewal, refusal.code(), refusal.to_string())),
            None => results.next(),
        });
        Ok((revision, merged.collect()))
    }

    /// Commits `renewals` through the Raft log. Leaves out leases that were restored from a backup and that the
    /// worker's agent has not confirmed yet.
    async fn renew_through_log(
        &self,
        renewals: Vec<Renewal>,
        deadline: Instant,
    ) -> Result<(Revision, Vec<v1::RenewalResult>), Failure> {
        let unconfirmed =
            |state: &State| renewals.iter().map(|renewal| is_unconfirmed_after_restore(state, renewal)).collect();
        let unconfirmed: Vec<bool> = self.node.read(unconfirmed);
        if !unconfirmed.contains(&true) {
            return self.commit(renewals, deadline).await;
        }

        let confirmed = renewals.iter().zip(&unconfirmed).filter(|(_, unconfirmed)| !**unconfirmed);
        let confirmed: Vec<_> = confirmed.map(|(renewal, _)| renewal.clone()).collect();
        let committed = async {
            if confirmed.is_empty() {
                return Ok((self.node.read(State::revision), Vec::new()));
            }
            self.commit(confirmed, deadline).await
        };
        let (committed, ()) =
            futures_util::join!(committed, tokio::time::sleep(limits::UNCONFIRMED_LEASE_RESPONSE_DELAY));

        let (revision, results) = committed?;
        let mut results = results.into_iter();
        let answer = |(renewal, unconfirmed)| {
            if unconfirmed { Some(unconfirmed_renewal_to_proto(renewal)) } else { results.next() }
        };
        Ok((revision, renewals.iter().zip(unconfirmed).filter_map(answer).collect()))
    }

    /// Adds `renewals` to the next batch and waits for their results.
    async fn commit(
        &self,
        renewals: Vec<Renewal>,
        deadline: Instant,
    ) -> Result<(Revision, Vec<v1::RenewalResult>), Failure> {
        let (reply, answer) = oneshot::channel();
        self.queue.lock().push(RenewalRequest { renewals: renewals.clone(), reply });
        self.arrived.notify_one();
        if self.closing.is_cancelled() {
            // The `run` loop may already have exited, so flush the queue here.
            self.flush().await;
        }

        if self.node.read(|state| renewals.iter().any(|renewal| is_claim(state, renewal))) {
            // The batch has other callers' renewals too, so it must finish even if this call is cancelled.
            tokio::spawn(self.propose().await);
        }

        let answer = match tokio::time::timeout_at(deadline.into(), answer).await {
            Err(_) => return Err(Failure::deadline(true)),
            Ok(Err(_)) => Err(ProposeError::Unknown { reason: "the replica is stopping".to_owned() }),
            Ok(Ok(answer)) => answer,
        };
        let Committed { revision, result, .. } = answer?;
        let results = match result? {
            Outcome::Renewed { results } => results,
            other => return Err(Failure::unexpected(&other)),
        };

        let (fair, notices): (_, Vec<_>) = self.node.read(|state| {
            (fair_interval(state), renewals.iter().map(|renewal| drain_notice(state, renewal)).collect())
        });
        let out = renewals.iter().zip(results).zip(notices).map(|((renewal, result), draining)| match result {
            Ok(renewed) => granted_renewal_to_proto(&renewed, renew_in(renewed.granted, fair), draining),
            Err(refusal) => refused_renewal_to_proto(renewal, refusal.code(), refusal.to_string()),
        });
        Ok((revision, out.collect()))
    }

    /// Proposes all queued renewals and sends the results to their callers.
    async fn flush(&self) {
        self.propose().await.await;
    }

    /// Submits all queued lease renewals to Raft, after waiting for any concurrent submission. Returns a future that
    /// waits for the results and sends them to the callers that requested the renewals.
    pub async fn propose(&self) -> BoxFuture<'static, ()> {
        let _guard = self.drain_lock.lock().await;
        let waiting = std::mem::take(&mut *self.queue.lock());
        if waiting.is_empty() {
            return std::future::ready(()).boxed();
        }
        let (requests, groups) = pack_into_commands(waiting);
        self.metrics.count_renewals(groups.iter().flatten().map(|request| request.renewals.len()).sum());
        let mut proposal = self.node.propose(requests, Instant::now() + limits::PROPOSE_TIMEOUT);
        // The first poll puts the requests into the leader's queue. If there is no leader, no lease can expire in the
        // meantime either.
        let first = futures_util::poll!(&mut proposal);
        async move {
            let answers = match first {
                Poll::Ready(answers) => answers,
                Poll::Pending => proposal.await,
            };
            groups.into_iter().zip(answers).for_each(|(group, answer)| send_renewal_results(group, answer));
        }
        .boxed()
    }

    /// Proposes waiting renewals each tick until the replica closes.
    pub async fn run(self: Arc<Self>) {
        loop {
            tokio::select! {
                () = self.arrived.notified() => {}
                () = self.closing.cancelled() => break,
            }
            let is_shared = self.queue.lock().len() > 1;
            let renewals = self.clone();
            // Spawn the flush so that the next batch does not wait for this one's result.
            tokio::spawn(async move { renewals.flush().await });
            tokio::time::sleep(if is_shared { limits::BATCH_INTERVAL } else { limits::SINGLE_CALL_INTERVAL }).await;
        }
        self.flush().await;
    }
}

/// Returns `true` if `renewal` is the first one of a lease that was granted to a queued request.
fn is_claim(state: &State, renewal: &Renewal) -> bool {
    let lease = state.worker(&renewal.worker).and_then(|worker| worker.lease());
    lease.is_some_and(|lease| !lease.claimed && lease.epoch == renewal.epoch && lease.secret == renewal.secret)
}

/// Returns `true` if `renewal` is for a lease that the worker's agent has not confirmed since the cluster was restored.
fn is_unconfirmed_after_restore(state: &State, renewal: &Renewal) -> bool {
    let Some(worker) = state.worker(&renewal.worker).filter(|worker| state.awaits_agent(worker)) else { return false };
    let held = |lease: &Lease| lease.epoch == renewal.epoch && lease.secret == renewal.secret && !lease.interrupted;
    worker.lease().is_some_and(held)
}

/// Combines the lease renewals of the `waiting` calls into commands of bounded size, keeping each call's renewals in
/// one command. Returns the commands and, for each command, the calls that it serves.
fn pack_into_commands(waiting: Vec<RenewalRequest>) -> (Vec<Request>, Vec<Vec<RenewalRequest>>) {
    let mut commands: Vec<Vec<Renewal>> = Vec::new();
    let mut groups: Vec<Vec<RenewalRequest>> = Vec::new();
    for request in waiting {
        let fits =
            commands.last().is_some_and(|last| last.len() + request.renewals.len() <= limits::MAX_RENEWALS_PER_COMMAND);
        if !fits {
            commands.push(Vec::new());
            groups.push(Vec::new());
        }
        if let (Some(command), Some(group)) = (commands.last_mut(), groups.last_mut()) {
            command.extend(request.renewals.iter().cloned());
            group.push(request);
        }
    }
    let proposal = |renewals| Request::unmarked(Command::RenewLeases { renewals });
    (commands.into_iter().map(proposal).collect(), groups)
}

/// Describes the drain or other operator action that is waiting for this lease to end, if there is one. A holder that
/// has no work can then give its worker back early.
fn drain_notice(state: &State, renewal: &Renewal) -> Option<v1::Cordon> {
    state
        .worker(&renewal.worker)
        .filter(|worker| worker.drain.is_some() || worker.pending_move.is_some())
        .and_then(cordon_to_proto)
}

/// Returns the renewal interval per lease that keeps the cluster's total renewal rate within its limit.
pub(crate) fn fair_interval(state: &State) -> Millis {
    Millis(state.lease_count() * 1_000 / limits::MAX_RENEWALS_PER_SECOND)
}

/// Returns how long a client should wait before renewing a lease that expires in `granted`. This is normally a third of
/// that time. It is raised to `paced_interval`, which limits the cluster's total renewal rate, but never beyond half of
/// `granted`.
pub(crate) fn renew_in(granted: Millis, paced_interval: Millis) -> Millis {
    renew_after(granted).max(paced_interval).min(Millis(granted.0 / 2))
}

/// Splits the result of one batched renewal command (`answer`) among the calls in `group`, and sends each call the
/// results for its own leases. `group` must be in the same order as the command's renewals.
fn send_renewal_results(group: Vec<RenewalRequest>, answer: Proposed) {
    match answer {
        Ok(Committed { revision, term, ordinal, result: Ok(Outcome::Renewed { results }), first }) => {
            let mut results = results.into_iter();
            for request in group {
                let results = results.by_ref().take(request.renewals.len()).collect();
                let result = Ok(Outcome::Renewed { results });
                // The caller may have disconnected.
                let _ = request.reply.send(Ok(Committed { revision, term, ordinal, result, first }));
            }
        }
        // Send the same error to every caller that is still connected.
        other => group.into_iter().for_each(|request| drop(request.reply.send(other.clone()))),
    }
}

#[cfg(test)]
mod tests {
    use remuda_registry::{SecretHash, Token, WorkerId};

    use super::*;

    fn request(count: usize) -> RenewalRequest {
        let renewal =
            Renewal { worker: WorkerId::new("p", "w"), epoch: Token(1), secret: SecretHash::default(), ttl: None };
        RenewalRequest { renewals: vec![renewal; count], reply: oneshot::channel().0 }
    }

    #[test]
    fn commands_are_bounded_and_requests_stay_whole() {
        let (requests, groups) = pack_into_commands(vec![request(600), request(400), request(1), request(1_000)]);
        assert_eq!(requests.len(), 3);
        let sizes =
            |group: &Vec<RenewalRequest>| group.iter().map(|request| request.renewals.len()).collect::<Vec<_>>();
        assert_eq!(groups.iter().map(sizes).collect::<Vec<_>>(), [vec![600, 400], vec![1], vec![1_000]]);
    }

    #[test]
    fn each_request_gets_its_own_results() {
        let refused = |mark| remuda_registry::Refusal::Diverged { mark: Revision(mark) };
        let mut group = Vec::new();
        let mut waits = Vec::new();
        for count in [2, 1, 3] {
            let (sender, wait) = oneshot::channel();
            group.push(RenewalRequest { reply: sender, ..request(count) });
            waits.push(wait);
        }
        let results: Vec<_> = (1..=6).map(|n| Err(refused(n))).collect();
        let outcome = Outcome::Renewed { results: results.clone() };
        send_renewal_results(
            group,
            Ok(Committed { revision: Revision(1), term: 1, ordinal: 0, result: Ok(outcome), first: None }),
        );
        let expected = [&results[..2], &results[2..3], &results[3..]];
        for (mut wait, expected) in waits.into_iter().zip(expected) {
            match wait.try_recv().unwrap() {
                Ok(Committed { result: Ok(Outcome::Renewed { results }), .. }) => assert_eq!(results, expected),
                other => panic!("{other:?}"),
            }
        }
    }
}
