//! A worker whose agent answers: where the first one's does not, another worker is taken before anything is started.
//!
//! Until the agent has answered, it is only asked for the state of the command, so that nothing was started on a worker that
//! is given up. The first worker is kept while another is sought: its agent may only be restarting.
//!
//! ```text
//!   acquire ──> its agent answers ───────────────────────────────────> lease
//!                └─ not within 2 s ──> acquire another as well ──┬─ the first agent answers: cancel the other ──> lease
//!                                                                └─ granted: return the first, ask the other's agent
//! ```
//!
//! A job that needs no agent, since it reaches the worker over SSH, say, gets another worker in the same way. Where none answers
//! it keeps the first: the way to the agents is then at fault, and not the agents.
//!
//! Never here: starting the command, see `execution.rs`.

use std::pin::pin;
use std::time::Instant;

use remuda_wire::execution_endpoint::ExecutionEndpoint;
use remuda_wire::v1::{self, JobOutcome};
use tonic::Code;

use crate::acquire::Acquire;
use crate::client::Client;
use crate::clock::deadline;
use crate::error::{Error, Outcome};
use crate::lease::{Lease, LeaseKey};
use crate::name::WorkerId;
use crate::private::is_loopback;
use crate::route::SOCKET;

/// Bounds of the second choice.
mod limits {
    use std::time::Duration;

    /// An agent that has not answered by then is not waited for alone.
    pub(super) const ANSWER: Duration = Duration::from_secs(2);
    /// Workers that are given up for another. Where so many agents are silent in a row the way to them is at fault, and the
    /// search would go round the pool for ever: what is given up is soon clean and free again.
    pub(super) const GIVEN_UP: u32 = 5;
    /// For the return of a worker that is not used; after it, its lease runs out.
    pub(super) const RETURN: Duration = Duration::from_secs(5);
    /// A lease is renewed in the background after so long: the shortest last a second.
    pub(super) const RENEW: Duration = Duration::from_millis(200);
    /// By then the cluster has noticed that an agent is silent.
    pub(super) const NOTICED: Duration = Duration::from_secs(10);
    /// Between two questions whether it has.
    pub(super) const AGAIN: Duration = Duration::from_secs(1);
}

impl Client {
    /// Leases a worker whose agent answers, to run a command on it. Where the agent of the granted worker does not answer
    /// within 2 s, another worker is requested as well for the rest of `wait`, and the first that can be used is taken. That
    /// happens at most five times.
    ///
    /// A worker that is given up is returned, and `given_up` is called with its name. Nothing was started on it.
    ///
    /// # Errors
    /// As [`Client::acquire`]; and why the agent did not answer for a minute, if no other worker was free or was to be tried.
    pub async fn acquire_in_reach(
        &self,
        acquire: &Acquire,
        mut given_up: impl FnMut(&WorkerId),
    ) -> Result<Lease, Error> {
        let until = deadline(acquire.wait);
        let mut unused = UnusedLease::new(self, self.acquire(acquire).await?, JobOutcome::Failure);
        let mut others = 0;
        loop {
            let execution = self.execution(unused.lease.key())?;
            let mut answer = pin!(execution.standing());
            let mut other = pin!(self.another(acquire, until));
            let mut none_free = others >= limits::GIVEN_UP;
            let next = loop {
                tokio::select! {
                    biased;
                    answer = &mut answer => match answer {
                        Err(error) if is_out_of_reach(&error) => {
                            given_up(unused.lease.worker());
                            unused.give_back().await;
                            if none_free {
                                return Err(error);
                            }
                            break other.await.map_err(|_| error)?;
                        }
                        // Whatever it says, it is there.
                        Ok(_) | Err(_) => return Ok(unused.keep()),
                    },
                    next = &mut other, if !none_free => match next {
                        Ok(next) => {
                            given_up(unused.lease.worker());
                            break next;
                        }
                        Err(_) => none_free = true,
                    },
                }
            };
            others += 1;
            let mut first = std::mem::replace(&mut unused, UnusedLease::new(self, next, JobOutcome::Failure));
            first.give_back().await;
        }
    }

    async fn another(&self, acquire: &Acquire, until: Instant) -> Result<Lease, Error> {
        tokio::time::sleep(limits::ANSWER).await;
        let wait = until.saturating_duration_since(Instant::now());
        self.acquire(&acquire.clone().wait(wait)).await
    }

    /// Leases several workers, at most 64, for a job that may reach them in its own way: all at once, or none. Where the agent
    /// of one does not answer within 2 s, another worker is requested as well for the rest of `wait`, and taken if its agent
    /// answers. The first is then returned, and `given_up` is called with its name. Otherwise it is kept.
    ///
    /// The leases are not renewed in the background: the caller renews them with [`Client::renew`]. They come as the cluster
    /// described them. Dropping the future returns all workers.
    ///
    /// # Errors
    /// As [`Client::acquire_all`]; and the end of a lease that was over before this was, such as `LEASE_ENDED` where an operator
    /// drained the worker.
    pub async fn acquire_answering(
        &self,
        acquire: &Acquire,
        count: u32,
        mut given_up: impl FnMut(&WorkerId),
    ) -> Result<Vec<(LeaseKey, v1::Lease)>, Error> {
        let until = deadline(acquire.wait);
        let granted = if count == 0 { Vec::new() } else { self.acquire_granted(acquire, count).await? };
        let granted_at = Instant::now();
        // As long as an agent was not found silent, nothing is said against its worker.
        let unused = |(lease, granted)| (UnusedLease::new(self, lease, JobOutcome::Success), granted);
        let mut held: Vec<_> = granted.into_iter().map(unused).collect();
        for place in &mut held {
            // Many agents take long together, however soon each of them answers.
            if granted_at.elapsed() >= limits::RENEW {
                self.renew_in_background();
            }
            if !self.may_reach(acquire, place.0.lease.key()) {
                continue;
            }
            match self.seek(acquire, until, &place.0.lease).await {
                Found::Agent => {}
                Found::Other(other) => {
                    let (mut silent, _) = std::mem::replace(place, *other);
                    given_up(silent.lease.worker());
                    silent.outcome = JobOutcome::Failure;
                    silent.give_back().await;
                }
                Found::Nobody => break,
            }
        }
        let leases: Vec<_> = held.iter().map(|(unused, _)| unused.lease.clone()).collect();
        if granted_at.elapsed() >= limits::RENEW {
            // The caller has all of their time. Where this fails there is at least half of it.
            let _ = self.renew_held(&leases).await;
        }
        let ended = leases.iter().find_map(|lease| Some((lease.worker(), lease.standing().ended?)));
        if let Some((worker, ended)) = ended {
            // All or none.
            for (unused, _) in &mut held {
                unused.give_back().await;
            }
            let message = format!("the lease of {worker} has ended: {}", ended.detail);
            return Err(Error::own(&ended.reason, Code::FailedPrecondition, Outcome::Absent, message));
        }
        leases.iter().for_each(|lease| self.let_go(lease));
        Ok(held.into_iter().map(|(unused, granted)| (unused.keep().key().clone(), granted)).collect())
    }

    /// Whether the agent of a worker can be expected to answer here, and another worker would do. By default agents listen on
    /// loopback, where only jobs of their own machine reach them.
    fn may_reach(&self, acquire: &Acquire, key: &LeaseKey) -> bool {
        let is_here = |url: &String| {
            url.starts_with(SOCKET) || url.split_once("://").is_some_and(|(_, address)| is_loopback(address))
        };
        let agent = ExecutionEndpoint::parse(&key.execution_endpoint);
        let reaches =
            |agent: ExecutionEndpoint| !is_loopback(&agent.address) || self.endpoints().urls().iter().any(is_here);
        !acquire.pool.contains("/workers/") && agent.is_some_and(reaches)
    }

    /// Waits for the agent of a leased worker, and after a while for another worker, too.
    async fn seek(&self, acquire: &Acquire, until: Instant, lease: &Lease) -> Found {
        let Ok(execution) = self.execution(lease.key()) else { return Found::Nobody };
        tokio::select! {
            biased;
            answer = execution.standing() => match answer {
                Err(error) if is_out_of_reach(&error) => Found::Nobody,
                // Whatever it says, it is there.
                Ok(_) | Err(_) => Found::Agent,
            },
            other = self.another_answering(acquire, until) => other,
            () = self.hears(lease.worker()) => Found::Nobody,
        }
    }

    async fn another_answering(&self, acquire: &Acquire, until: Instant) -> Found {
        tokio::time::sleep(limits::RENEW).await;
        self.renew_in_background();
        tokio::time::sleep(limits::ANSWER - limits::RENEW).await;
        let wait = until.saturating_duration_since(Instant::now());
        let Ok((lease, granted)) = self.acquire_one(&acquire.clone().wait(wait)).await else { return Found::Nobody };
        self.renew_in_background();
        let mut unused = UnusedLease::new(self, lease, JobOutcome::Success);
        if let Ok(execution) = self.execution(unused.lease.key())
            && let Ok(answer) = tokio::time::timeout(limits::ANSWER, execution.standing()).await
            && !answer.is_err_and(|error| is_out_of_reach(&error))
        {
            return Found::Other(Box::new((unused, granted)));
        }
        unused.give_back().await;
        Found::Nobody
    }

    /// Ends once the cluster had time to notice that the agent of a leased worker is silent, and does not say so: then the way
    /// to it is at fault.
    async fn hears(&self, worker: &WorkerId) {
        tokio::time::sleep(limits::NOTICED).await;
        while self.lease(worker).await.is_ok_and(|lease| lease.agent_silent) {
            tokio::time::sleep(limits::AGAIN).await;
        }
    }
}

/// What came first.
enum Found {
    /// The agent answers.
    Agent,
    /// Another worker, whose agent answers.
    Other(Box<(UnusedLease, v1::Lease)>),
    /// None that answers.
    Nobody,
}

fn is_out_of_reach(error: &Error) -> bool {
    matches!(error.code(), Code::Unavailable | Code::DeadlineExceeded) || !error.said_by_cluster()
}

/// A lease under which nothing was started. Unless it is kept, the worker is returned.
struct UnusedLease {
    client: Client,
    lease: Lease,
    settled: bool,
    /// The outcome that a cluster below feature level 4 records when the worker is returned.
    outcome: JobOutcome,
}

impl UnusedLease {
    fn new(client: &Client, lease: Lease, outcome: JobOutcome) -> Self {
        Self { client: client.clone(), lease, settled: false, outcome }
    }

    fn keep(mut self) -> Lease {
        self.settled = true;
        self.lease.clone()
    }

    /// Whether there is something to return.
    fn is_held(&self) -> bool {
        !self.settled && self.lease.standing().ended.is_none()
    }

    async fn give_back(&mut self) {
        if !self.is_held() {
            return;
        }
        let returning = self.client.return_unused_or(self.lease.key(), self.outcome);
        if !matches!(tokio::time::timeout(limits::RETURN, returning).await, Ok(Ok(_))) {
            tracing::warn!(worker = %self.lease.worker(), "could not return an unused worker; its lease runs out");
            self.client.let_go(&self.lease);
        }
        self.settled = true;
    }
}

impl Drop for UnusedLease {
    fn drop(&mut self) {
        if !self.is_held() {
            return;
        }
        self.client.let_go(&self.lease);
        // Outside a runtime nothing can be sent any more; the lease runs out.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            let (client, key, outcome) = (self.client.clone(), self.lease.key().clone(), self.outcome);
            runtime.spawn(async move { client.return_unused_or(&key, outcome).await });
        }
    }
}
