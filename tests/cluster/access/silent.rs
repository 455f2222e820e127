//! Tests authenticated calls while the leader is unresponsive.
//!
//! Unauthenticated calls are covered by `stopped_leader.rs` and `clocks.rs`.

use anyhow::{Context as _, bail, ensure};
use remuda_client::{CallOptions, Client};
use remuda_wire::v1;
use rustix::process::Signal;

use super::{account, renewal_of_unknown_lease, require_accounts};
use crate::fixture::cluster::{ClusterOptions, limits, with_cluster};

/// The number of attempts. An attempt can fail because an unrelated election had already begun, or because a busy
/// machine does not elect a new leader in time.
const MAX_ATTEMPTS: u32 = 5;

/// Before a replica renews a lease, it checks with the leader that the account still exists. It must not keep waiting
/// for an unresponsive leader, or the shortest leases would expire in the meantime.
#[test]
fn authenticated_renewal_survives_an_unresponsive_leader() {
    with_cluster(ClusterOptions { agents: &[1], ..ClusterOptions::fast_elections() }, async |cluster| {
        let admin = account(&cluster.client, "admin", v1::Role::Admin, &["*"]).await?;
        require_accounts(cluster, admin.clone()).await?;
        let mut last = None;
        for _ in 0..MAX_ATTEMPTS {
            let leader = cluster.leader(None).await?;
            let follower = |after: usize| {
                let endpoint = cluster.endpoint((leader + after) % cluster.replicas.len());
                Client::builder([endpoint]).fixed().token(admin.clone()).build()
            };
            let one = follower(1)?;
            let other = follower(2)?;
            for client in [&one, &other] {
                client.request(renewal_of_unknown_lease()).await?;
            }
            cluster.replicas[leader].signal(Signal::STOP)?;
            // Disable retries, because a retry would reach the new leader in any case.
            let renew = |client: Client| async move {
                client.request_with(CallOptions::once(limits::WAIT), renewal_of_unknown_lease()).await
            };
            let answers = tokio::join!(renew(one), renew(other));
            cluster.replicas[leader].signal(Signal::CONT)?;
            match answers {
                (Ok(one), Ok(other)) => {
                    for answered in [one, other] {
                        let result = answered.answer.results.first().context("a renewal has a result")?;
                        ensure!(!result.refused.is_empty(), "renewing an unknown lease must be refused: {result:?}");
                    }
                    return Ok(());
                }
                (one, other) => last = one.err().or(other.err()),
            }
        }
        bail!("none of {MAX_ATTEMPTS} silent leaders was replaced during a renewal: {last:?}")
    });
}
