//! Guest clients, whose accounts are removed while they keep making calls.
//!
//! A guest cycles through the replicas, so it soon reaches one that has not yet learned of the removal.
//!
//! ```text
//!   account created ─> calls, all authenticated ─> removal acknowledged ─> calls, none accepted
//! ```
//! The details record which account each process used and when it was removed. The `access_ends` checker verifies the
//! results.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::Result;
use remuda_client::{CallOptions, Client};
use remuda_wire::v1;

use super::{AcquireParams, SimulatedClient, limits};
use crate::cluster::{account, with_credentials};
use crate::history::observations::Detail;

/// The range of time for which a guest calls before its account is removed, in milliseconds.
const BEFORE_REMOVAL_MS: (u64, u64) = (100, 600);
const AFTER_REMOVAL_MS: (u64, u64) = (300, 1_200);
/// The longest pause between two calls, in microseconds.
const MAX_PAUSE_US: u64 = 5_000;

impl SimulatedClient {
    pub(super) async fn act_as_guest(&mut self) -> Result<()> {
        let name = format!("guest-{}", self.load.processes.fetch_add(1, Ordering::Relaxed));
        let (token, request) = account(&name, v1::Role::Client);
        if self.client.request_with(CallOptions::within(limits::CALL_TIMEOUT), request).await.is_err() {
            // It is unknown whether the account was created, so skip this guest.
            return Ok(());
        }

        let replica_clients = self.repeats.replica_clients().iter();
        let guest_clients = replica_clients
            .map(|one| with_credentials(Client::builder(one.endpoints().urls()).fixed(), token.clone()).build());
        let guest_clients = guest_clients.collect::<Result<Vec<Client>, _>>()?;

        let operator = self.client.clone();
        self.account = Some(name.clone());
        self.begin_process()?;
        self.call_each(&guest_clients, BEFORE_REMOVAL_MS).await?;
        self.remove(&operator, name).await?;
        self.call_each(&guest_clients, AFTER_REMOVAL_MS).await?;

        (self.client, self.account) = (operator, None);
        self.begin_process()?;
        // Return the guest's leases as the operator, or their workers would be unavailable until the leases expire.
        for held in std::mem::take(&mut self.ended).into_iter().chain(self.held.take()) {
            self.return_lease(held).await?;
        }
        self.ended.clear();
        Ok(())
    }

    /// Removes the guest's account as an operator, and records when that was requested and acknowledged.
    async fn remove(&self, operator: &Client, name: String) -> Result<()> {
        let asked = self.load.recorder.now();
        let request = v1::RemoveAccountRequest { name: name.clone(), keep_jobs: true, ..Default::default() };
        let revision = match operator.request_with(CallOptions::within(limits::REMOVAL_TIMEOUT), request).await {
            Ok(answered) => answered.answer.header.map(|header| header.revision),
            // An earlier attempt, whose response was lost, removed the account.
            Err(error) if error.is("ACCOUNT_NOT_FOUND") => {
                error.fact("decided_revision").and_then(|revision| revision.parse().ok())
            }
            Err(_) => None,
        };
        let answered = revision.map(|revision| (self.load.recorder.now(), revision));
        self.load.details.put(&Detail::Removed { account: name, asked, answered })
    }

    /// Calls the replicas in turn for a random duration within the given range of milliseconds.
    async fn call_each(&mut self, guest_clients: &[Client], (least, most): (u64, u64)) -> Result<()> {
        let until = Instant::now() + Duration::from_millis(self.stream.between(least, most));
        let first = self.stream.index(guest_clients.len());
        for client in guest_clients.iter().cycle().skip(first) {
            if Instant::now() > until || self.load.over.load(Ordering::Relaxed) {
                break;
            }
            self.client = client.clone();
            let reads = self.stream.chance(300);
            match self.held.take() {
                None if reads => self.read().await?,
                None => self.acquire(AcquireParams::waiting(0)).await?,
                Some(held) if self.stream.chance(500) => self.return_lease(held).await?,
                Some(held) => {
                    self.held = Some(held.clone());
                    self.renew(held, true).await?;
                }
            }
            tokio::time::sleep(Duration::from_micros(self.stream.below(MAX_PAUSE_US))).await;
        }
        Ok(())
    }
}
