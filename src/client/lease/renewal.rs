//! Background renewal: one task per client that renews all its leases in one call whenever one of them is due.
//!
//! The task holds the client weakly, so that it ends with the last handle. A call that was not answered leaves every
//! lease as it was: the holder's belief runs out by itself, and the next try follows soon.
//!
//! Never here: judging how long a lease lasts; that is in the answers.

use std::sync::{Arc, Weak};
use std::time::Duration;

use remuda_wire::v1::{RenewLeasesRequest, RenewLeasesResponse, Renewal, RenewalResult};

use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::{HeldLease, Lease, LeaseKey, Leases, to_proto};
use crate::client::{Client, Inner};
use crate::clock::BootInstant;
use crate::error::{Error, reason};
use crate::retry::{Answered, Patience};

/// Bounds of renewing.
mod limits {
    use std::time::Duration;

    /// Leases in one call, as the API has it.
    pub(super) const LEASES: usize = 1_000;
    /// All attempts of one renewal: short, so that the next begins with all leases that became due meanwhile.
    pub(super) const PATIENCE: Duration = Duration::from_secs(5);
    /// One attempt takes at most this part of what is left of the lease that runs out first, so that a replica that is
    /// silent leaves time for the others.
    pub(super) const PART: u32 = 4;
    /// But no less: an answer needs a commit.
    pub(super) const ATTEMPT_MIN: Duration = Duration::from_millis(300);
    /// After a renewal that was not answered.
    pub(super) const AGAIN: Duration = Duration::from_millis(200);
    /// Between two looks at the clock.
    pub(super) const LOOK: Duration = Duration::from_secs(2);
}

impl Client {
    /// Renews a lease in the background until the worker is returned or the lease is lost. [`Client::acquire`] does this
    /// already; use it for a lease that another process acquired.
    pub fn hold(&self, key: LeaseKey) -> Lease {
        let lease = self.inner.leases.add(key);
        self.renew_in_background();
        lease
    }

    /// Has the leases renewed that were added.
    pub(crate) fn renew_in_background(&self) {
        self.inner.leases.added.notify_one();
        let mut renewing = self.inner.leases.renewing.lock();
        // It ends with the runtime that it was started in, which a client may outlive.
        if renewing.as_ref().is_none_or(JoinHandle::is_finished) {
            let added = Arc::clone(&self.inner.leases.added);
            let renewal = renew_all(Arc::downgrade(&self.inner), added, self.inner.closed.clone());
            *renewing = Some(tokio::spawn(renewal));
        }
    }

    /// Stops renewing a lease without returning the worker. The lease runs out, and then the worker is cleaned.
    pub fn let_go(&self, lease: &Lease) {
        let why = "the holder stopped renewing the lease";
        self.inner.leases.remove(lease.worker(), lease.epoch(), reason::LET_GO, why);
    }

    /// Renews a lease once. `ttl` changes how long it lasts without renewal.
    ///
    /// # Errors
    /// No replica answered, or `INVALID_FIELD` for a `ttl` that is too long. A refusal is not an error: it is in `refused` of
    /// the result.
    pub async fn renew(&self, key: &LeaseKey, ttl: Option<Duration>) -> Result<RenewalResult, Error> {
        let mut renewal = renewal_of(key);
        renewal.ttl = ttl.map(|ttl| to_proto("ttl", ttl)).transpose()?;
        let answered = self.send_renewals(vec![renewal], None).await?;
        answered.answer.results.into_iter().next().ok_or_else(|| Error::incomplete_response("result"))
    }

    /// Renews held leases now and takes the answer, as the background would.
    pub(crate) async fn renew_held(&self, leases: &[Lease]) -> Result<(), Error> {
        let answered = self.send_renewals(leases.iter().map(|lease| renewal_of(lease.key())).collect(), None).await?;
        let held: Vec<_> = leases.iter().map(|lease| Arc::clone(&lease.held)).collect();
        self.take_results(&held, &answered);
        Ok(())
    }

    /// `left` is what is left of the lease that runs out first.
    async fn send_renewals(
        &self,
        renewals: Vec<Renewal>,
        left: Option<Duration>,
    ) -> Result<Answered<RenewLeasesResponse>, Error> {
        let mut patience = Patience::within(limits::PATIENCE).with_effect();
        if let Some(left) = left {
            patience.attempt = patience.attempt.min((left / limits::PART).max(limits::ATTEMPT_MIN));
        }
        self.ask_with(patience, RenewLeasesRequest { renewals }).await
    }

    fn take_results(&self, leases: &[Arc<HeldLease>], answered: &Answered<RenewLeasesResponse>) {
        let now = BootInstant::now();
        for (held, result) in leases.iter().zip(&answered.answer.results) {
            if result.epoch == held.key.epoch && held.take(result, answered.sent, now) {
                tracing::warn!(worker = %held.key.worker, epoch = held.key.epoch, reason = result.refused,
                    detail = result.detail, "a lease has ended");
                self.inner.leases.remove(&held.key.worker, held.key.epoch, &result.refused, &result.detail);
            }
        }
    }
}

fn renewal_of(key: &LeaseKey) -> Renewal {
    Renewal { worker: key.worker.to_string(), epoch: key.epoch, secret: key.secret.bytes().to_vec(), ttl: None }
}

async fn renew_all(client: Weak<Inner>, added: Arc<Notify>, closed: CancellationToken) {
    loop {
        let due = {
            let Some(inner) = client.upgrade() else { return };
            inner.leases.all().iter().map(|held| *held.renew_at.lock()).min()
        };
        tokio::select! {
            () = closed.cancelled() => return,
            () = added.notified() => continue,
            () = sleep_until(due) => {}
        }
        let Some(inner) = client.upgrade() else { return };
        renew_once(&Client::of(inner)).await;
    }
}

/// Timers stand still while the machine sleeps, and leases do not: the clock is looked at again and again.
async fn sleep_until(due: Option<BootInstant>) {
    let Some(due) = due else { return std::future::pending().await };
    loop {
        let left = due.left(BootInstant::now());
        if left.is_zero() {
            return;
        }
        tokio::time::sleep(left.min(limits::LOOK)).await;
    }
}

async fn renew_once(client: &Client) {
    for leases in client.inner.leases.all().chunks(limits::LEASES) {
        let renewals = leases.iter().map(|held| renewal_of(&held.key)).collect();
        match client.send_renewals(renewals, Leases::least_left(leases)).await {
            Ok(answered) => client.take_results(leases, &answered),
            Err(error) => {
                tracing::warn!(%error, leases = leases.len(), "renewal failed; trying again");
                let again = BootInstant::now().after(limits::AGAIN);
                for held in leases {
                    *held.renew_at.lock() = again;
                }
            }
        }
    }
}
