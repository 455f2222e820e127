//! Assigns a role to each client of a workload, and generates each role's actions.
//!
//! A client's actions depend on the responses that it gets, so they are drawn one at a time from its random stream.

use crate::plan::options::Workload;
use crate::plan::scenarios::Scenario;
use crate::plan::seed::RandomStream;

/// The behavior of one simulated client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// Calls any replica, and retries until it knows the outcome.
    Retrying,
    /// Calls only the given replica, sends each request once and trusts the response.
    SendOnce(u64),
    /// Reads repeatedly from the given replica with a short timeout. The reads must fail while that replica is
    /// partitioned.
    PinnedReader(u64),
    /// Acquires workers more often than they are free, and returns them quickly.
    Crowd,
    /// Abandons calls midway and resends the same request to another replica.
    Repeater,
    /// Retries its calls, and polls each worker that it returns until the cleaning ends.
    ReturnPoller,
    /// Makes stale reads at the given replica, which must never be older than its previous read.
    StaleReader(u64),
    /// Takes workers out of service and restores them. It handles the workers whose index modulo [`OPERATORS`] is the
    /// given number.
    Operator(u64),
    /// Holds a worker for a long time while the client library renews the lease.
    Keeper,
    /// Holds a worker for several TTLs and renews the lease itself.
    Holder,
    /// Lists workers page by page.
    Lister,
    /// Cancels its own acquires.
    Canceller,
    /// Acts as an agent that sends stale reports.
    FakeAgent,
    /// Calls under its own account, which is removed in the meantime.
    Guest,
    /// Acts as the agent of the shared pool.
    SharedPoolAgent,
    /// Runs the given team's jobs in the shared pool.
    Sharer(usize),
    /// The client runs this health scenario.
    Scenario(Scenario),
}

/// The maximum number of operator clients. Each has its own workers, so that they do not undo each other's actions.
pub(crate) const OPERATORS: u64 = 4;

/// The number of send-once clients per replica, enough that a replica has requests in flight when it is partitioned.
const SEND_ONCE_CLIENTS_PER_REPLICA: usize = 3;

/// Assigns roles to `clients` clients.
///
/// Each replica gets one reader and several send-once clients, and the workload determines the rest. In a quick run,
/// the rest are ordinary retrying clients.
pub(crate) fn roles(workload: Workload, quick: bool, clients: u64, replicas: u64) -> Vec<Role> {
    let askers = (1..=replicas).map(Role::PinnedReader);
    let hasty = std::iter::repeat_n(1..=replicas, SEND_ONCE_CLIENTS_PER_REPLICA).flatten().map(Role::SendOnce);
    let others = (0..).map(|index| if quick { Role::Retrying } else { role(workload, index, replicas) });
    askers.chain(hasty).chain(others).take(usize::try_from(clients).unwrap_or(0)).collect()
}

/// Returns the roles that are added to every workload, to cover calls that no workload exercises.
pub(crate) fn common_roles(quick: bool) -> Vec<Role> {
    let mut roles = vec![Role::Holder, Role::Holder, Role::Holder, Role::Lister, Role::FakeAgent, Role::Canceller];
    // Other runs have operators only if their workload includes them.
    roles.extend(quick.then_some(Role::Operator(0)));
    roles
}

fn role(workload: Workload, index: u64, replicas: u64) -> Role {
    let one_of_two = |role: Role| if index.is_multiple_of(2) { role } else { Role::Retrying };
    match workload {
        Workload::Lease | Workload::Watch | Workload::Share | Workload::Handover => Role::Retrying,
        Workload::Pool => Role::Crowd,
        Workload::Cycle => Role::ReturnPoller,
        Workload::Retry => one_of_two(Role::Repeater),
        Workload::FollowerRead => one_of_two(Role::StaleReader(index / 2 % replicas + 1)),
        Workload::Drain if index < OPERATORS => Role::Operator(index),
        Workload::Drain => Role::Retrying,
        Workload::Mixed => match index % 10 {
            0 if index == 0 => Role::Operator(0),
            1 | 2 => Role::Repeater,
            3 => Role::ReturnPoller,
            4 => Role::StaleReader(index / 10 % replicas + 1),
            5 => Role::Crowd,
            _ => Role::Retrying,
        },
    }
}

/// The next thing that a client does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    /// Acquire a worker without waiting.
    Acquire,
    /// Acquire a worker, waiting up to this many milliseconds.
    Wait(u64),
    /// Renew the current lease.
    Renew,
    /// Return the current worker.
    Return,
    /// Return the current worker by its name and job, without the secret.
    ReturnByJob,
    /// Send an earlier return by job again.
    RepeatReturnByJob,
    /// Try to renew or return the current lease with a wrong secret.
    SendWrongSecret,
    /// Try to renew a lease that has ended.
    RenewStale,
    /// Try to return a lease that has ended.
    ReturnStale,
    /// Read a random worker.
    Read,
    /// Abandon the current lease and let it expire, as a crashed holder would.
    Forget,
    /// Take a worker out of service, then restore it.
    Operate,
    /// Hold a worker for a long time, with renewals by the library.
    Keep,
    /// Hold a worker for several TTLs, renewing it explicitly.
    Hold,
    /// List all workers.
    List,
    /// Start an acquire, then cancel it.
    AcquireAndCancel,
    /// Clean a worker as the fake agent, sending stale reports first.
    ActAsFakeAgent,
    /// Make calls under a guest account, both before and after its removal.
    ActAsGuest,
    /// Clean the workers of the shared pool.
    CleanSharedPool,
    /// Run a job of the given team in the shared pool.
    Share(usize),
    /// Run one round of the given health scenario.
    Scenario(Scenario),
}

/// Picks a client's next action at random, depending on whether it holds a lease and whether it remembers an ended one.
pub(crate) fn next_action(stream: &mut RandomStream, role: Role, holds_lease: bool, has_ended_lease: bool) -> Action {
    let stale = u32::from(has_ended_lease) * 30;
    match (role, holds_lease) {
        (Role::PinnedReader(_) | Role::StaleReader(_), _) => Action::Read,
        (Role::Operator(_), _) => Action::Operate,
        (Role::Keeper, _) => Action::Keep,
        (Role::Holder, _) => Action::Hold,
        (Role::Lister, _) => Action::List,
        (Role::Canceller, _) => Action::AcquireAndCancel,
        (Role::FakeAgent, _) => Action::ActAsFakeAgent,
        (Role::Guest, _) => Action::ActAsGuest,
        (Role::SharedPoolAgent, _) => Action::CleanSharedPool,
        (Role::Sharer(team), _) => Action::Share(team),
        (Role::Scenario(scenario), _) => Action::Scenario(scenario),
        (Role::Crowd, true) => {
            *stream.weighted(&[(200, Action::Renew), (700, Action::Return), (stale, Action::RenewStale)])
        }
        (Role::Crowd, false) => *stream.weighted(&[
            (500, Action::Acquire),
            (400, Action::Wait(500)),
            (50, Action::Read),
            (stale, Action::ReturnStale),
        ]),
        (_, true) => *stream.weighted(&[
            (300, Action::Renew),
            (250, Action::Return),
            (50, Action::ReturnByJob),
            (20, Action::SendWrongSecret),
            (100, Action::Read),
            (stale, Action::RenewStale),
            (stale, Action::ReturnStale),
            // Abandon only one lease in several hundred, because it blocks its worker until it expires.
            (1, Action::Forget),
        ]),
        (_, false) => *stream.weighted(&[
            (400, Action::Acquire),
            (80, Action::Wait(1_000)),
            (200, Action::Read),
            (15, Action::RepeatReturnByJob),
            (stale, Action::RenewStale),
            (stale, Action::ReturnStale),
        ]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::seed::Seed;

    #[test]
    fn actions_are_deterministic_per_seed() {
        let actions = |seed: u64| {
            let mut stream = Seed(seed).stream("client 1");
            (0..50).map(|step| next_action(&mut stream, Role::Retrying, step % 3 == 0, step > 9)).collect::<Vec<_>>()
        };
        assert_eq!(actions(7), actions(7));
        assert_ne!(actions(7), actions(8));
    }

    #[test]
    fn each_replica_has_dedicated_clients() {
        for (workload, quick) in [(Workload::Mixed, true), (Workload::Pool, false)] {
            let roles = roles(workload, quick, 40, 3);
            assert_eq!(roles.len(), 40);
            for replica in 1..=3 {
                assert!(roles.contains(&Role::PinnedReader(replica)) && roles.contains(&Role::SendOnce(replica)));
            }
            let others = if quick { Role::Retrying } else { Role::Crowd };
            assert_eq!(roles.iter().filter(|role| **role == others).count(), 28);
        }
    }

    #[test]
    fn a_mixed_run_has_every_role() {
        let roles = roles(Workload::Mixed, false, 40, 3);
        for role in [Role::Retrying, Role::Crowd, Role::Repeater, Role::ReturnPoller, Role::Operator(0)] {
            assert!(roles.contains(&role), "{role:?}");
        }
        assert!((1..=3).all(|replica| roles.contains(&Role::StaleReader(replica))));
    }
}
