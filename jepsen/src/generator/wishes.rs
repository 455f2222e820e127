//! What clients will want: workloads, the roles in them, and each role's next wish.
//!
//! Never here: calls.

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use crate::scenario::Scenario;
use crate::seed::Stream;

/// What clients are mostly there for.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Workload {
    /// A little of everything.
    #[default]
    Mixed,
    /// Acquire, renew, return, read.
    Lease,
    /// More clients than workers: an empty pool, and queues before it.
    Pool,
    /// Clients that die in the middle of a call; the same request then goes to another replica.
    Retry,
    /// Whole returns, which are followed until the worker is on offer again.
    Cycle,
    /// Watchers that break off and begin again, here and there, also far back.
    Watch,
    /// Operators that cordon, drain and maintain while others work.
    Drain,
    /// Reads that may be stale, at every replica.
    FollowerRead,
    /// Beside the others, teams in a pool with `share_by`, a limit and `make_way`.
    Share,
}

/// What a client is there for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// It speaks to any replica, and stays with a call until it knows what became of it.
    Patient,
    /// The same at one replica only, and it sends each request once: it takes that replica at its word.
    Hasty(u64),
    /// It asks one replica, again and again, and soon gives up: a replica that is cut off must not answer it.
    Asker(u64),
    /// It wants a worker more often than there is one, and soon gives it back.
    Crowd,
    /// It gives up in the middle of a call, and sends the same request to another replica.
    Repeater,
    /// Patient; after a return it looks at the worker until that is over.
    Follower,
    /// It asks one replica for what it has, however old, but never older than what it has read before.
    Reader(u64),
    /// It takes workers out of the offer and puts them back: those whose place, divided by [`OPERATORS`], leaves this.
    Operator(u64),
    /// It holds a worker for long, and the library renews its lease, whatever becomes of the cluster.
    Keeper,
    /// It holds a worker for several times to live, and renews its lease.
    Holder,
    /// It lists workers, page by page.
    Lister,
    /// It cancels its acquires.
    Quitter,
    /// It is an agent, whose reports come late.
    Puppet,
    /// It has an account of its own, which is removed while it is at work.
    Guest,
    /// It is the agent of the shared pool.
    Tender,
    /// It runs jobs of this team there.
    Sharer(usize),
    /// The client runs this health scenario.
    Scenario(Scenario),
}

/// Operators at most. Each has workers of its own, so that none undoes what another has just done.
pub(crate) const OPERATORS: u64 = 4;

/// Hasty clients of each replica: a replica that is cut off has some of their requests in its hands by then.
const HASTY: usize = 3;

/// The roles of so many clients: for each replica an asker and some hasty ones, the others by the workload. A quick run has
/// patient ones only.
pub(crate) fn roles(workload: Workload, quick: bool, clients: u64, replicas: u64) -> Vec<Role> {
    let askers = (1..=replicas).map(Role::Asker);
    let hasty = std::iter::repeat_n(1..=replicas, HASTY).flatten().map(Role::Hasty);
    let others = (0..).map(|place| if quick { Role::Patient } else { role(workload, place, replicas) });
    askers.chain(hasty).chain(others).take(usize::try_from(clients).unwrap_or(0)).collect()
}

/// Those who are there in every run beside the clients: for what few calls show, and no workload is about.
pub(crate) fn standing(quick: bool) -> Vec<Role> {
    let mut roles = vec![Role::Holder, Role::Holder, Role::Holder, Role::Lister, Role::Puppet, Role::Quitter];
    // Other runs have operators where their workload has them.
    roles.extend(quick.then_some(Role::Operator(0)));
    roles
}

fn role(workload: Workload, place: u64, replicas: u64) -> Role {
    let one_of_two = |role: Role| if place.is_multiple_of(2) { role } else { Role::Patient };
    match workload {
        Workload::Lease | Workload::Watch | Workload::Share => Role::Patient,
        Workload::Pool => Role::Crowd,
        Workload::Cycle => Role::Follower,
        Workload::Retry => one_of_two(Role::Repeater),
        Workload::FollowerRead => one_of_two(Role::Reader(place / 2 % replicas + 1)),
        Workload::Drain if place < OPERATORS => Role::Operator(place),
        Workload::Drain => Role::Patient,
        Workload::Mixed => match place % 10 {
            0 if place == 0 => Role::Operator(0),
            1 | 2 => Role::Repeater,
            3 => Role::Follower,
            4 => Role::Reader(place / 10 % replicas + 1),
            5 => Role::Crowd,
            _ => Role::Patient,
        },
    }
}

/// What a client wants next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wish {
    /// A worker now, or none.
    Acquire,
    /// A worker, and to wait for it for so many milliseconds.
    Wait(u64),
    /// More time for the lease that it holds.
    Renew,
    /// To return what it holds.
    Return,
    /// More time for a lease that it knows to have ended.
    RenewStale,
    /// To return what it has returned before.
    ReturnStale,
    /// To see some worker.
    Read,
    /// To leave what it holds to its end, as a holder does that dies.
    Forget,
    /// To take a worker out of the offer, and to put it back.
    Operate,
    /// To hold a worker for a long time.
    Keep,
    /// To hold one for several times to live.
    Hold,
    /// To see all workers.
    List,
    /// To wait for a worker, and to cancel that.
    Quit,
    /// To clean a worker, and to report it in every wrong way first.
    Play,
    /// To call under an account until that is removed, and some time longer.
    Visit,
    /// To clean the workers of the shared pool.
    Tend,
    /// To run a job of this team there.
    Share(usize),
    /// To run one round of this health scenario.
    Scenario(Scenario),
}

/// What a client that holds a worker wants next; `had`: it remembers an ended lease.
pub(crate) fn wish(stream: &mut Stream, role: Role, holds: bool, had: bool) -> Wish {
    let stale = u32::from(had) * 30;
    match (role, holds) {
        (Role::Asker(_) | Role::Reader(_), _) => Wish::Read,
        (Role::Operator(_), _) => Wish::Operate,
        (Role::Keeper, _) => Wish::Keep,
        (Role::Holder, _) => Wish::Hold,
        (Role::Lister, _) => Wish::List,
        (Role::Quitter, _) => Wish::Quit,
        (Role::Puppet, _) => Wish::Play,
        (Role::Guest, _) => Wish::Visit,
        (Role::Tender, _) => Wish::Tend,
        (Role::Sharer(team), _) => Wish::Share(team),
        (Role::Scenario(scenario), _) => Wish::Scenario(scenario),
        (Role::Crowd, true) => *stream.weighted(&[(200, Wish::Renew), (700, Wish::Return), (stale, Wish::RenewStale)]),
        (Role::Crowd, false) => *stream.weighted(&[
            (500, Wish::Acquire),
            (400, Wish::Wait(500)),
            (50, Wish::Read),
            (stale, Wish::ReturnStale),
        ]),
        (_, true) => *stream.weighted(&[
            (300, Wish::Renew),
            (300, Wish::Return),
            (100, Wish::Read),
            (stale, Wish::RenewStale),
            (stale, Wish::ReturnStale),
            // One lease of some hundred: its worker is kept from the others until the lease runs out.
            (1, Wish::Forget),
        ]),
        (_, false) => *stream.weighted(&[
            (400, Wish::Acquire),
            (80, Wish::Wait(1_000)),
            (200, Wish::Read),
            (stale, Wish::RenewStale),
            (stale, Wish::ReturnStale),
        ]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::seed::Seed;

    #[test]
    fn a_seed_gives_the_same_wishes_again() {
        let wishes = |seed: u64| {
            let mut stream = Seed(seed).stream("client 1");
            (0..50).map(|step| wish(&mut stream, Role::Patient, step % 3 == 0, step > 9)).collect::<Vec<_>>()
        };
        assert_eq!(wishes(7), wishes(7));
        assert_ne!(wishes(7), wishes(8));
    }

    #[test]
    fn each_replica_has_clients_that_speak_to_no_other() {
        for (workload, quick) in [(Workload::Mixed, true), (Workload::Pool, false)] {
            let roles = roles(workload, quick, 40, 3);
            assert_eq!(roles.len(), 40);
            for replica in 1..=3 {
                assert!(roles.contains(&Role::Asker(replica)) && roles.contains(&Role::Hasty(replica)));
            }
            let others = if quick { Role::Patient } else { Role::Crowd };
            assert_eq!(roles.iter().filter(|role| **role == others).count(), 28);
        }
    }

    #[test]
    fn a_mixed_run_has_every_role() {
        let roles = roles(Workload::Mixed, false, 40, 3);
        for role in [Role::Patient, Role::Crowd, Role::Repeater, Role::Follower, Role::Operator(0)] {
            assert!(roles.contains(&role), "{role:?}");
        }
        assert!((1..=3).all(|replica| roles.contains(&Role::Reader(replica))));
    }
}
