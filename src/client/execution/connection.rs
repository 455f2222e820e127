//! Calls a worker's agent, and retries while it is unreachable or has moved to another endpoint.

use std::time::Duration;

use remuda_wire::agent::v1::execution_service_client::ExecutionServiceClient;
use remuda_wire::execution_endpoint::ExecutionEndpoint;
use remuda_wire::v1::GetLeaseRequest;
use remuda_wire::{reasons, release};
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use super::{Execution, RECONNECT_BACKOFF, agent_timeout_error, limits};
use crate::agent::{AgentOutage, name_agent};
use crate::backoff::Backoff;
use crate::client::Client;
use crate::error::Error;
use crate::lease::LeaseKey;
use crate::retry::CallOptions;
use crate::route::is_loopback;

/// The agent's endpoint and the channel to it. There is no channel while the agent is disconnected from the cluster.
#[derive(Debug)]
pub(super) struct AgentConnection {
    pub(super) endpoint: String,
    channel: Option<Channel>,
    /// Whether the agent has ever responded to this handle.
    has_responded: bool,
    /// Whether the user has been told of the agent's current silence, by any of the handle's concurrent calls.
    is_silence_announced: bool,
}

impl AgentConnection {
    pub(super) fn new(client: &Client, key: &LeaseKey, endpoint: String) -> Result<Self, Error> {
        let channel = if endpoint.is_empty() { None } else { Some(client.agent_channel(key, &endpoint)?) };
        Ok(Self { endpoint, channel, has_responded: false, is_silence_announced: false })
    }
}

impl Execution {
    /// Converts an error status from the agent, and detects agents that are too old for the request. An agent that does
    /// not support command ids reports a missing lease, because the lease is nested in a field that it does not know.
    pub(super) fn error_from_status(&self, status: &Status) -> Error {
        let error = Error::from_status(status);
        if error.is(reasons::OUTPUT_NOT_KEPT.name) {
            // A relaying replica checks the proof by listing the job's commands, which fails like this after its end.
            let message = format!("the lease with epoch {} is not the worker's current lease", self.key.epoch);
            return error.with_reason(reasons::STALE_LEASE.name, Code::FailedPrecondition, message);
        }
        if self.key.secret.is_visit() && error.is(reasons::WRONG_SECRET.name) {
            return Error::agent_too_old(&self.key.worker, "does not support visiting a job without its lease");
        }
        if self.id.is_none() || !error.violations().iter().any(|violation| violation.field == "lease") {
            return error;
        }
        Error::agent_too_old(&self.key.worker, "supports only one command per lease")
    }

    pub(super) fn agent_client(&self) -> Result<ExecutionServiceClient<Channel>, Error> {
        let channel = self.connection.lock().channel.clone();
        channel.map(ExecutionServiceClient::new).ok_or_else(|| {
            let message = format!("the agent of {} is not connected to the cluster", self.key.worker);
            Error::agent_unreachable(message)
        })
    }

    /// Retries a call until the agent responds or has been unreachable for too long. Every call is safe to repeat:
    /// `Execute` attaches to a command that already exists, input carries offsets, and a duplicate signal is harmless.
    pub(super) async fn call<Q, A, F>(&self, request: &Q, send: F) -> Result<A, Error>
    where
        Q: Clone,
        F: AsyncFn(ExecutionServiceClient<Channel>, Request<Q>) -> Result<tonic::Response<A>, Status>,
    {
        self.call_with_request_builder(|| request.clone(), limits::AGENT_CALL_TIMEOUT, send).await
    }

    /// Retries a call like [`Execution::call`], but builds the request for each attempt, which avoids cloning a large
    /// request.
    pub(super) async fn call_with_request_builder<Q, A, F>(
        &self,
        request: impl Fn() -> Q,
        timeout: Duration,
        send: F,
    ) -> Result<A, Error>
    where
        F: AsyncFn(ExecutionServiceClient<Channel>, Request<Q>) -> Result<tonic::Response<A>, Status>,
    {
        let mut outage = AgentOutage::begin(self.unreachable_timeout);
        let mut backoff = RECONNECT_BACKOFF;

        loop {
            let mut sent = Request::new(request());
            sent.set_timeout(timeout);
            sent.metadata_mut().insert(release::HEADER, AsciiMetadataValue::from_static(release::CURRENT));
            let error = match self.agent_client() {
                Err(error) => error,
                Ok(agent) => match tokio::time::timeout(timeout, send(agent, sent)).await {
                    Ok(Ok(response)) => {
                        self.record_response();
                        return Ok(response.into_inner());
                    }
                    Ok(Err(status)) => self.error_from_status(&status),
                    Err(_) => agent_timeout_error(),
                },
            };

            if !error.is_transient() {
                return Err(Box::pin(self.explain_wrong_agent(error)).await);
            }
            Box::pin(self.prepare_retry(&mut outage, &mut backoff, error)).await?;
        }
    }

    /// Adds a hint to the error if an agent at a loopback address rejects a lease that the cluster considers valid. The
    /// likely cause is that the client runs on a different machine from the worker, so that the address leads to some
    /// other agent.
    pub(super) async fn explain_wrong_agent(&self, error: Error) -> Error {
        let is_denied = error.is(reasons::STALE_LEASE.name) || error.is(reasons::WORKER_NOT_FOUND.name);
        let agent = ExecutionEndpoint::parse(&self.connection.lock().endpoint);
        let Some(agent) = agent.filter(|agent| is_denied && is_loopback(&agent.address)) else { return error };
        let request = GetLeaseRequest { worker: self.key.worker.to_string(), read: None };
        let response = self.client.request_with(CallOptions::once(limits::LEASE_LOOKUP_TIMEOUT), request).await;
        match response.ok().and_then(|response| response.answer.lease) {
            Some(lease) if lease.commands_disabled => Error::commands_disabled(&self.key.worker),
            Some(lease) if lease.epoch == self.key.epoch && !lease.interrupted => error.with_note(&format!(
                "the cluster still has this lease, so {} probably leads to a different agent from this machine; \
                 set `listen` and `advertise` of the worker's agent to an address that clients can reach",
                agent.address
            )),
            _ => error,
        }
    }

    /// Records that the agent has responded, and tells a user who was told of its silence.
    pub(super) fn record_response(&self) {
        let mut connection = self.connection.lock();
        connection.has_responded = true;
        if std::mem::take(&mut connection.is_silence_announced) {
            (self.client.warn)(&format!("the host of {} responds again", self.key.worker));
        }
    }

    /// Returns `true` if the agent may become reachable once the cluster recovers. Replicas relay no plain text, and a
    /// cluster that has never responded may not exist.
    fn may_depend_on_cluster(&self) -> bool {
        !self.connection.lock().endpoint.starts_with("http://") && !self.client.inner.endpoints.cluster_id().is_empty()
    }

    /// Handles a transient error: sleeps for the next backoff delay, and then asks the registry whether the agent has
    /// moved to another endpoint. Returns the final error instead if retrying is pointless.
    pub(super) async fn prepare_retry(
        &self,
        outage: &mut AgentOutage,
        backoff: &mut Backoff,
        error: Error,
    ) -> Result<(), Error> {
        let (error, has_responded) = {
            let connection = self.connection.lock();
            (name_agent(error, &self.key, &connection.endpoint), connection.has_responded)
        };

        outage.record_failure(&self.client, &error, has_responded)?;
        if let Some(notice) = outage.silence_notice(&self.client, &self.key.worker).filter(|_| has_responded)
            && !std::mem::replace(&mut self.connection.lock().is_silence_announced, true)
        {
            (self.client.warn)(&notice);
        }
        tracing::debug!(worker = %self.key.worker, %error, "the agent is not reachable; trying again");
        tokio::time::sleep(backoff.pause()).await;

        let request = GetLeaseRequest { worker: self.key.worker.to_string(), read: None };
        let lease = match self.client.request_with(CallOptions::within(limits::LEASE_LOOKUP_TIMEOUT), request).await {
            Ok(answered) => answered.answer.lease.filter(|lease| lease.epoch == self.key.epoch),
            Err(error) if error.is(reasons::LEASE_NOT_FOUND.name) => None,
            Err(error) => {
                if error.is_transient() && !error.is_misconfiguration() && self.may_depend_on_cluster() {
                    outage.observe_cluster_outage(&self.client);
                }
                return Ok(());
            }
        };
        if lease.as_ref().is_some_and(|lease| lease.commands_disabled) {
            return Err(Error::commands_disabled(&self.key.worker));
        }

        outage.observe(lease.as_ref());
        let mut connection = self.connection.lock();
        if let Some(lease) = lease.filter(|lease| lease.execution_endpoint != connection.endpoint)
            && let Ok(found) = AgentConnection::new(&self.client, &self.key, lease.execution_endpoint)
        {
            connection.endpoint = found.endpoint;
            connection.channel = found.channel;
        }
        Ok(())
    }
}
