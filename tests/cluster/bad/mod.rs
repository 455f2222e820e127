//! Bad input: every call of every service, with values that are wrong, missing, oversized, negative, malformed or stale.
//!
//! ```text
//!   descriptors ──> every call, every field of its request ──┐
//!   pools.rs, workers.rs, leases.rs, .. ──> table.rs: rows ──┴─> none without a row, no field without a row or a reason
//!   one live cluster (world.rs) <── call.rs ── message.rs: a good request with the row's fields set
//!        └─ after each row: code, reason, every violation, effect absent; after each call: no event, the rows as before
//! ```
//!
//! The good request that a row changes would be served, so what is refused is refused for the row's sake: a row names
//! the very fields that the error must name, all of them and no other. From the rows of a call one more is made, with
//! every field wrong at once.
//!
//! Never here: this project's client (but for setting the world up), and the conversions that are on trial.

mod access;
mod agents;
mod call;
mod cluster;
mod events;
mod executions;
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

use crate::cluster::{Shape, tried};
pub(crate) use call::call;
pub(crate) use message::encode;
pub(crate) use streams::failed;
use table::Method;
use world::World;

/// Every call of the services that clients and agents reach, and of the peers'.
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
fn bad_input_is_named_and_has_no_effect() {
    tried(Shape::default(), async |cluster| {
        let mut world = World::make(cluster).await?;
        let mut left = calls()?;
        let (mut faults, mut rows) = (Vec::new(), 0);
        for part in 0.. {
            let Some(methods) = part_of(part, &world).await? else { break };
            for method in methods {
                ensure!(left.remove(&method.name), "{} is no call, or is listed twice", method.name);
                rows += method.rows.len();
                faults.extend(table::judge(cluster, &mut world, &method).await?);
            }
        }
        faults.extend(left.iter().map(|name| format!("{name} has no rows")));
        println!("{rows} rows of {} calls", calls()?.len());
        ensure!(faults.is_empty(), "{} faults:\n{}", faults.len(), faults.join("\n"));
        world.unmake(cluster).await
    });
}

/// The table, service by service: what a part needs of the world is made when its turn comes.
async fn part_of(part: usize, world: &World) -> Result<Option<Vec<Method>>> {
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
        _ => return Ok(None),
    }))
}
