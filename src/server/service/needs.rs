//! Lists needs, which are problems that require an operator's attention, across all of the caller's pools. The registry
//! detects all of them except refused and unreachable agents.

use std::cmp::Reverse;
use std::collections::HashSet;
use std::time::Instant;

use remuda_registry::PoolId;
use remuda_registry::needs::{NeedKind, WorkerScan};
use remuda_wire::convert::Violations;
use remuda_wire::convert::needs::{need_to_proto, pool_verdict_to_proto};
use remuda_wire::{state_reasons, v1};

use super::validate_read_options;
use crate::access::{self, About};
use crate::failure::Failure;
use crate::replica::Replica;
use crate::util::message_budget::MessageBudget;
use crate::verdict::pool_verdict;

/// The maximum number of problems needing an operator's attention that one response lists, which is more than anyone
/// can handle at once. Fewer are returned if the message would be too large.
const MAX_LISTED_PROBLEMS: usize = 1_000;

/// Lists the problems in the caller's pools that need an operator's attention, most harmful first.
///
/// # Errors
/// Fails with any error of a read.
pub(super) async fn list_operator_problems(
    replica: &Replica,
    request: &v1::ListNeedsRequest,
    deadline: Instant,
) -> Result<v1::ListNeedsResponse, Failure> {
    let mut found = Violations::default();
    validate_read_options(&mut found, request.read.as_ref());
    found.finish(Some(()))?;
    let point = replica.prepare_read(About::None, request.read.as_ref(), deadline).await?;
    let _turn = replica.access.read_turn().await;

    let caller = access::caller();
    let (pools, shown): (Vec<PoolId>, _) = replica.node.read(|state| {
        let own = state.pools().filter(|pool| caller.covers(state, &pool.id));
        (own.map(|pool| pool.id.clone()).collect(), state.revision())
    });
    let mut scan = WorkerScan::default();
    while replica.node.read(|state| scan.read_page(state, &|pool| caller.covers(state, pool))) {}
    let scanned = scan.into_needs();
    let mut needs = replica.node.read(|state| {
        let now = replica.node.log_time(state);
        let is_visible = |pool: &PoolId| caller.covers(state, pool);
        let mut needs = replica.refused_agents.needs(state, now, is_visible);
        needs.extend(replica.unreachable_agents.needs(state, now, is_visible));
        needs
            .extend(scanned.iter().chain(&state.pool_change_needs(&is_visible)).map(|need| need_to_proto(state, need)));
        needs
    });
    // Lock the state separately for each pool, so that entries can be applied in between.
    let accepts_leases = replica.health.accepts_leases();
    let mut verdicts = Vec::new();
    for pool in &pools {
        replica.node.read(|state| {
            let now = replica.node.log_time(state);
            let Some(verdict) = pool_verdict(state, pool, now, accepts_leases) else { return };
            needs.extend(verdict.needs.iter().map(|need| need_to_proto(state, need)));
            verdicts.push((verdict.status, pool_verdict_to_proto(pool, &verdict)));
        });
    }

    // A failed relay and a missed job may name the same host. The former comes first, and has the exact error.
    let mut unreachable = HashSet::new();
    let kind = state_reasons::need(&NeedKind::AgentUnreachable);
    needs.retain(|need| need.kind != kind || unreachable.insert((need.pool.clone(), need.subject.clone())));

    let mut room = MessageBudget::default();
    let needs = select_most_harmful(needs, &mut room);
    verdicts.sort_by_key(|(status, _)| Reverse(*status));
    let verdicts = verdicts.into_iter().map(|(_, verdict)| verdict).take_while(|it| room.try_reserve(it)).collect();
    Ok(v1::ListNeedsResponse { header: Some(replica.read_header(point, shown)?), needs, verdicts })
}

/// Returns as many of the problems needing an operator's attention as fit into one response, most harmful first.
/// Equally harmful ones keep their order.
fn select_most_harmful(mut needs: Vec<v1::Need>, room: &mut MessageBudget) -> Vec<v1::Need> {
    needs.sort_by_key(|need| Reverse(need.harm));
    needs.into_iter().take(MAX_LISTED_PROBLEMS).take_while(|need| room.try_reserve(need)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::util::message_budget::MAX_RESPONSE_BYTES;

    #[test]
    fn lists_the_most_harmful_needs_that_fit_in_a_message() {
        let needs = |count: u32, detail: usize| {
            let need = |harm| v1::Need { harm, detail: "x".repeat(detail), ..Default::default() };
            let selected = select_most_harmful((0..count).map(need).collect(), &mut MessageBudget::default());
            selected.into_iter().map(|need| need.harm).collect::<Vec<_>>()
        };
        assert_eq!(needs(3, 1), [2, 1, 0]);
        assert_eq!(needs(2_000, 1), (1_000..2_000).rev().collect::<Vec<_>>());
        assert_eq!(needs(9, MAX_RESPONSE_BYTES / 4), [8, 7, 6], "only three needs of this size fit");
    }
}
