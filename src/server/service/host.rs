//! Implements the gRPC `HostService`, which tracks managed hosts (machines that are created and deleted on demand).
//! Controllers outside the cluster call the machines' providers, so no replica holds a provider's credentials.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use remuda_registry::account::Role;
use remuda_registry::refusal::Refusal;
use remuda_registry::{Outcome, PoolId, Request as Proposal};
use remuda_wire::convert::Violations;
use remuda_wire::convert::host::{HostListing, HostRequest, host_shape_from_proto};
use remuda_wire::{name, reasons, v1};

use super::call::calls;
use super::validate_read_options;
use crate::access::{self, About};
use crate::failure::Failure;
use crate::replica::Replica;

/// The gRPC service for managed hosts.
pub(crate) struct HostService {
    replica: Arc<Replica>,
}

/// The result of a change to a pool's hosts.
struct Changed {
    header: Option<v1::ResponseHeader>,
    host: String,
    etag: String,
}

impl HostService {
    /// Creates the service for `replica`.
    pub(crate) fn new(replica: Arc<Replica>) -> Self {
        Self { replica }
    }

    async fn list(&self, request: v1::ListHostsRequest, deadline: Instant) -> Result<v1::ListHostsResponse, Failure> {
        let mut violations = Violations::default();
        let pool = violations.take("pool", name::pool(&request.pool));
        validate_read_options(&mut violations, request.read.as_ref());
        let shape = host_shape_from_proto(&mut violations, &request);
        let pool = violations.finish(pool)?;

        let point = self.replica.prepare_read(About::Pool(&pool), request.read.as_ref(), deadline).await?;
        let _turn = self.replica.access.read_turn().await;
        let node = &self.replica.node;
        let (listing, unreachable, revision) = node.read(|state| {
            let now = node.log_time(state);
            let unreachable = self.replica.unreachable_agents.needs(state, now, |of| *of == pool);
            (HostListing::read(state, &pool, shape.as_ref(), now), unreachable, state.revision())
        });
        let mut response = listing.ok_or_else(|| Refusal::PoolNotFound { pool: pool.clone() })?.finish();

        let mut errors: BTreeMap<_, _> = unreachable.into_iter().map(|need| (need.subject, need.detail)).collect();
        for host in &mut response.hosts {
            host.connection_error = errors.remove(&host.name).unwrap_or_default();
        }
        self.record_controller(&pool, shape.is_some(), deadline);
        Ok(v1::ListHostsResponse { header: Some(self.replica.read_header(point, revision)?), ..response })
    }

    /// Records that the pool has an active host controller (an external program that creates and deletes its machines),
    /// if the caller is one. An account with the `hosts` role always counts as a controller. An admin counts only if
    /// its request describes the hosts that it would add (`describes_hosts`).
    fn record_controller(&self, pool: &PoolId, describes_hosts: bool, deadline: Instant) {
        let node = &self.replica.node;
        let command = node.read(|state| match access::caller().role(state)? {
            Role::Hosts => state.check_in_command(pool),
            Role::Admin if describes_hosts => state.check_in_command(pool),
            _ => None,
        });
        if let Some(command) = command {
            // If this fails, the controller's next call repeats it.
            tokio::spawn(node.propose(vec![Proposal::unmarked(command)], deadline));
        }
    }

    async fn drain(&self, request: v1::DrainHostRequest, deadline: Instant) -> Result<v1::DrainHostResponse, Failure> {
        let Changed { header, etag, .. } = self.change(&request, deadline).await?;
        Ok(v1::DrainHostResponse { header, etag })
    }

    async fn add(&self, request: v1::AddHostRequest, deadline: Instant) -> Result<v1::AddHostResponse, Failure> {
        request.command()?;
        // Agents would not use their invites, so their hosts would seem not to have started and be deleted during a
        // job.
        if !self.replica.access.is_required() {
            return Err(Failure::new(reasons::ACCOUNTS_NEEDED, "managed hosts need a cluster that requires accounts"));
        }
        let Changed { header, host, etag } = self.change(&request, deadline).await?;
        Ok(v1::AddHostResponse { header, host, etag })
    }

    async fn change(&self, request: &(impl HostRequest + Sync), deadline: Instant) -> Result<Changed, Failure> {
        let command = request.command()?;
        let done = self.replica.propose(Proposal::unmarked(command), deadline).await?;
        let Outcome::HostsChanged { host, etag } = &done.outcome else {
            return Err(Failure::unexpected(&done.outcome));
        };
        Ok(Changed {
            header: Some(self.replica.header(done.revision, false)),
            host: host.to_string(),
            etag: etag.to_string(),
        })
    }
}

impl v1::host_service_server::HostService for HostService {
    calls!(HostService, |service, request, deadline| {
        list_hosts(ListHostsRequest) -> ListHostsResponse = service.list(request, deadline);
        add_host(AddHostRequest) -> AddHostResponse = service.add(request, deadline);
        drain_host(DrainHostRequest) -> DrainHostResponse = service.drain(request, deadline);
        remove_host(RemoveHostRequest) -> RemoveHostResponse =
            async { Ok(v1::RemoveHostResponse { header: service.change(&request, deadline).await?.header }) };
        report_provider(ReportProviderRequest) -> ReportProviderResponse =
            async { Ok(v1::ReportProviderResponse { header: service.change(&request, deadline).await?.header }) };
        adopt_hosts(AdoptHostsRequest) -> AdoptHostsResponse =
            async { Ok(v1::AdoptHostsResponse { header: service.change(&request, deadline).await?.header }) };
    });
}
