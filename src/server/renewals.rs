//! Renewals: all of a tick in one command.
//!
//! Each replica batches the renewals of its own clients, so a cluster writes at most one command per replica and tick,
//! however many leases it has.
//!
//! The first renewal after a quiet tick is proposed at once; those within the tick after it wait for the next. The
//! coordinator has them proposed before the commands that are due, so that no lease ends by a deadline that a renewal
//! here would have moved.
//!
//! After a restore a lease waits for the word of its worker's agent, and until then it is not renewed. Its holder gets the answer
//! that nothing more was granted, after a moment: refused, it would let go of the lease; answered at once, it would ask again at
//! once.
//!
//! Never here: whether a lease may be renewed.

use std::sync::Arc;
use std::task::Poll;
use std::time::Instant;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use remuda_registry::lease::{Lease, Renewal};
use remuda_registry::worker::StateKind;
use remuda_registry::{Command, Millis, Outcome, Request, Revision, State};
use remuda_wire::convert::lease::{renew_after, renewed_out, unconfirmed_out, unrenewed_out};
use remuda_wire::convert::worker::cordon_out;
use remuda_wire::v1;
use tokio::sync::{Notify, oneshot};
use tokio_util::sync::CancellationToken;

use crate::failure::Failure;
use crate::metrics::Metrics;
use crate::raft::Node;
use crate::raft::propose::{Committed, ProposeError, Proposed};

/// Bounds of renewing.
mod limits {
    use std::time::Duration;

    /// One command per tick.
    pub(super) const TICK: Duration = Duration::from_millis(100);
    /// Renewals in one command: an entry must replicate within a tick.
    pub(super) const PER_COMMAND: usize = 1_000;
    /// A batch has this long; its callers may give up earlier.
    pub(super) const PATIENCE: Duration = Duration::from_secs(5);
    /// Renewals per second of all leases together.
    pub(super) const PER_SECOND: u64 = 2_000;
    /// An answer about a lease that waits for its worker's agent takes this long. An attempt of a client may have only 300 ms.
    pub(super) const UNCONFIRMED: Duration = Duration::from_millis(200);
}

/// The renewals of one call.
struct RenewalRequest {
    renewals: Vec<Renewal>,
    reply: oneshot::Sender<Proposed>,
}

/// Renewals that wait for their tick.
pub struct Renewals {
    node: Node,
    metrics: Arc<Metrics>,
    closing: CancellationToken,
    queue: Mutex<Vec<RenewalRequest>>,
    arrived: Notify,
    /// Held from emptying `queue` until its requests are in the leader's queue.
    taking: tokio::sync::Mutex<()>,
}

impl Renewals {
    /// No renewals.
    pub fn new(node: Node, metrics: Arc<Metrics>, closing: CancellationToken) -> Arc<Self> {
        let (queue, arrived, taking) = (Mutex::default(), Notify::new(), tokio::sync::Mutex::default());
        Arc::new(Self { node, metrics, closing, queue, arrived, taking })
    }

    /// Renews with the next batch; one result per renewal.
    ///
    /// # Errors
    /// Why there is no answer.
    pub async fn renew(
        &self,
        renewals: Vec<Renewal>,
        deadline: Instant,
    ) -> Result<(Revision, Vec<v1::RenewalResult>), Failure> {
        let unconfirmed = |state: &State| renewals.iter().map(|renewal| is_unconfirmed(state, renewal)).collect();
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
        let (committed, ()) = futures_util::join!(committed, tokio::time::sleep(limits::UNCONFIRMED));
        let (revision, results) = committed?;
        let mut results = results.into_iter();
        let answer = |(renewal, unconfirmed)| if unconfirmed { Some(unconfirmed_out(renewal)) } else { results.next() };
        Ok((revision, renewals.iter().zip(unconfirmed).filter_map(answer).collect()))
    }

    /// Has the next batch take these.
    async fn commit(
        &self,
        renewals: Vec<Renewal>,
        deadline: Instant,
    ) -> Result<(Revision, Vec<v1::RenewalResult>), Failure> {
        let (reply, answer) = oneshot::channel();
        self.queue.lock().push(RenewalRequest { renewals: renewals.clone(), reply });
        self.arrived.notify_one();
        if self.closing.is_cancelled() {
            // `run` may have ended.
            self.flush().await;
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
        let fair = self.node.read(fair_interval);
        let out = renewals.iter().zip(results).map(|(renewal, result)| match result {
            Ok(renewed) => {
                let drained = |state: &State| state.worker(&renewal.worker).and_then(cordon_out);
                let draining = renewed.drain_at.and_then(|_| self.node.read(drained));
                renewed_out(&renewed, renew_in(renewed.granted, fair), draining)
            }
            Err(refusal) => unrenewed_out(renewal, refusal.code(), refusal.to_string()),
        });
        Ok((revision, out.collect()))
    }

    /// Proposes all waiting renewals, and answers them.
    async fn flush(&self) {
        self.propose().await.await;
    }

    /// Puts all waiting renewals into the leader's queue, those included that another call is about to put there. The
    /// future that it resolves to waits for the results and answers the callers.
    pub async fn propose(&self) -> BoxFuture<'static, ()> {
        let _taking = self.taking.lock().await;
        let waiting = std::mem::take(&mut *self.queue.lock());
        if waiting.is_empty() {
            return std::future::ready(()).boxed();
        }
        let (requests, groups) = commands(waiting);
        self.metrics.count_renewals(groups.iter().flatten().map(|request| request.renewals.len()).sum());
        let mut proposal = self.node.propose(requests, Instant::now() + limits::PATIENCE);
        // The first poll puts them into the leader's queue. Where there is no leader, nothing is due either.
        let first = futures_util::poll!(&mut proposal);
        async move {
            let answers = match first {
                Poll::Ready(answers) => answers,
                Poll::Pending => proposal.await,
            };
            groups.into_iter().zip(answers).for_each(|(group, answer)| reply(group, answer));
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
            let renewals = self.clone();
            // The next batch need not wait for this one's answer.
            tokio::spawn(async move { renewals.flush().await });
            tokio::time::sleep(limits::TICK).await;
        }
        self.flush().await;
    }
}

/// Whether a renewal is of a lease that waits for its worker's agent.
fn is_unconfirmed(state: &State, renewal: &Renewal) -> bool {
    let Some(worker) = state.worker(&renewal.worker).filter(|worker| state.awaits_agent(worker)) else { return false };
    let held = |lease: &Lease| lease.epoch == renewal.epoch && lease.secret == renewal.secret && !lease.interrupted;
    worker.lease().is_some_and(held)
}

/// Commands of bounded size, and the requests that each holds; no request is split.
fn commands(waiting: Vec<RenewalRequest>) -> (Vec<Request>, Vec<Vec<RenewalRequest>>) {
    let mut commands: Vec<Vec<Renewal>> = Vec::new();
    let mut groups: Vec<Vec<RenewalRequest>> = Vec::new();
    for request in waiting {
        let fits = commands.last().is_some_and(|last| last.len() + request.renewals.len() <= limits::PER_COMMAND);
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

/// The time between two renewals of a lease at which the rate of all together stays bounded.
pub fn fair_interval(state: &State) -> Millis {
    let busy = StateKind::ALL.iter().position(|kind| *kind == StateKind::Busy).unwrap_or(0);
    let counts = state.pools().filter_map(|pool| state.pool_counts(&pool.id));
    Millis(counts.map(|counts| counts.by_state[busy]).sum::<u64>() * 1_000 / limits::PER_SECOND)
}

/// When a lease with this much left should be renewed: after a third of it, later where that would be too many
/// renewals.
pub fn renew_in(granted: Millis, fair: Millis) -> Millis {
    renew_after(granted).max(fair).min(Millis(granted.0 / 2))
}

/// Gives each request of a command its part of the answer. The requests are in the order of their renewals.
fn reply(group: Vec<RenewalRequest>, answer: Proposed) {
    match answer {
        Ok(Committed { revision, term, ordinal, result: Ok(Outcome::Renewed { results }), first }) => {
            let mut results = results.into_iter();
            for request in group {
                let results = results.by_ref().take(request.renewals.len()).collect();
                let result = Ok(Outcome::Renewed { results });
                // The caller may have gone.
                let _ = request.reply.send(Ok(Committed { revision, term, ordinal, result, first }));
            }
        }
        // As above.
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
        let (requests, groups) = commands(vec![request(600), request(400), request(1), request(1_000)]);
        assert_eq!(requests.len(), 3);
        let sizes =
            |group: &Vec<RenewalRequest>| group.iter().map(|request| request.renewals.len()).collect::<Vec<_>>();
        assert_eq!(groups.iter().map(sizes).collect::<Vec<_>>(), [vec![600, 400], vec![1], vec![1_000]]);
    }

    #[test]
    fn each_request_gets_its_part() {
        let refused = |mark| remuda_registry::Refusal::Diverged { mark: Revision(mark) };
        let (mut group, mut waits) = (Vec::new(), Vec::new());
        for count in [2, 1, 3] {
            let (sender, wait) = oneshot::channel();
            group.push(RenewalRequest { reply: sender, ..request(count) });
            waits.push(wait);
        }
        let results: Vec<_> = (1..=6).map(|n| Err(refused(n))).collect();
        let outcome = Outcome::Renewed { results: results.clone() };
        reply(group, Ok(Committed { revision: Revision(1), term: 1, ordinal: 0, result: Ok(outcome), first: None }));
        let expected = [&results[..2], &results[2..3], &results[3..]];
        for (mut wait, expected) in waits.into_iter().zip(expected) {
            match wait.try_recv().unwrap() {
                Ok(Committed { result: Ok(Outcome::Renewed { results }), .. }) => assert_eq!(results, expected),
                other => panic!("{other:?}"),
            }
        }
    }
}
