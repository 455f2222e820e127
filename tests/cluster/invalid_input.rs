//! Sends every method of every service values that are wrong, missing, oversized, negative, malformed or stale.
//!
//! ```text
//!   protobuf descriptors ──> every method and request field ───┐
//!   pools.rs, workers.rs, leases.rs, .. ──> table.rs: cases ───┴─> each field needs a case or an exemption
//!   one live cluster (world.rs) <── call.rs ── message.rs: a valid request with the case's fields overwritten
//!        ├─ after each case: check the code, the reason, the field violations and that the outcome is "absent"
//!        └─ after each method: check that there are no new events and that the state is unchanged
//! ```
//!
//! Each case changes a request that would otherwise succeed, so any rejection is caused by that change. A case lists
//! exactly the fields that the error must name. For each method, one more case is generated in which all fields are
//! invalid at once.
//!
//! The cases bypass Remuda's client library and protobuf conversions, since the conversions are under test. The client
//! is used only for setup and to inspect the state.

mod access;
mod agents;
mod call;
mod cluster;
mod events;
mod executions;
mod hosts;
mod jobs;
mod leases;
mod message;
mod peers;
mod pools;
mod shared;
mod streams;
mod table;
mod workers;
mod world;

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use prost_reflect::DescriptorPool;
use remuda_wire::json::descriptors;

use crate::fixture::cluster::{ClusterOptions, with_cluster};
pub(crate) use call::call;
pub(crate) use message::encode;
pub(crate) use streams::embedded_error;
use table::Method;
use world::Fixture;

/// Returns the full names of all RPCs in the client, agent and peer services.
pub(crate) fn calls() -> Result<BTreeSet<String>> {
    let peers = DescriptorPool::decode(remuda_wire::PEER_DESCRIPTOR_SET)?;
    let services: Vec<_> = descriptors().services().chain(peers.services()).collect();
    let packages = ["remuda.v1", "remuda.agent.v1", "remuda.raft.v1"];
    for package in packages {
        ensure!(services.iter().any(|service| service.package_name() == package), "no service of {package}");
    }
    let ours = services.iter().filter(|service| packages.contains(&service.package_name()));
    let named = |service: &prost_reflect::ServiceDescriptor| {
        service.methods().map(|method| format!("{}/{}", service.full_name(), method.name())).collect::<Vec<_>>()
    };
    Ok(ours.flat_map(named).collect())
}

#[test]
fn invalid_input_is_rejected_without_side_effects() {
    with_cluster(ClusterOptions::default(), async |cluster| {
        let mut world = Fixture::set_up(cluster).await?;
        let mut untested = calls()?;
        let mut failures = Vec::new();
        let mut rows = 0;
        for part in 0.. {
            let Some(methods) = cases_for_service(part, &world).await? else { break };
            for method in methods {
                ensure!(untested.remove(&method.name), "{} is not a known method, or is listed twice", method.name);
                rows += method.rows.len();
                failures.extend(table::run_cases(cluster, &mut world, &method).await?);
            }
        }
        failures.extend(untested.iter().map(|name| format!("{name} has no rows")));
        println!("{rows} rows of {} calls", calls()?.len());
        ensure!(failures.is_empty(), "{} failures:\n{}", failures.len(), failures.join("\n"));
        world.tear_down(cluster).await
    });
}

/// Returns the cases for the service with index `part`, or `None` after the last one. The cases are built on demand, so
/// that any state they need is created just before they run.
async fn cases_for_service(part: usize, world: &Fixture) -> Result<Option<Vec<Method>>> {
    Ok(Some(match part {
        0 => pools::methods(world).await?,
        1 => workers::methods(world).await?,
        2 => leases::methods(world).await?,
        3 => events::methods(world).await?,
        4 => agents::methods(world),
        5 => cluster::methods(),
        6 => executions::methods(world),
        7 => peers::methods(world),
        8 => streams::methods(world),
        9 => access::methods(world).await?,
        10 => jobs::methods(world).await?,
        11 => hosts::methods(),
        _ => return Ok(None),
    }))
}
