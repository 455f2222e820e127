//! Counts how often each fault took effect, and defines the minimum counts over all seeds.
//!
//! The minimums matter because a fault that no longer has any effect tests nothing, and every guarantee trivially holds
//! under it.

use std::collections::BTreeMap;

/// The smallest number of seeds for which the minimum counts are enforced.
const MIN_SEEDS_FOR_FLOORS: u64 = 50;

/// The minimum number of times that each command must be accepted per hundred seeds. `GrantOwed` and `EmptyPool` are
/// not listed, because they need more workers or waiters than the simulation has. `Admit` is needed only below
/// feature level 9.
const MIN_COMMAND_COUNTS: [(&str, u64); 30] = [
    ("Bootstrap", 100),
    ("RaiseFeatureLevel", 100),
    ("CreatePool", 200),
    ("UpdatePool", 50),
    ("DeletePool", 20),
    ("OpenSession", 500),
    ("EndSession", 100),
    ("AcquireWorker", 5_000),
    ("CancelAcquire", 100),
    ("RenewLeases", 5_000),
    ("BeginReturn", 3_000),
    ("EndLease", 100),
    ("ReportProgress", 5_000),
    ("CompleteCleaning", 5_000),
    ("EndRun", 100),
    ("BeginIdleCheck", 100),
    ("RetryWorker", 100),
    ("GiveUpWorker", 20),
    ("RemoveWorker", 20),
    ("AcknowledgeRetired", 20),
    ("Operate", 2_000),
    ("UnfenceJobKey", 20),
    ("ResumeProbe", 20),
    ("DropWaiter", 10),
    ("ExpireWaiter", 50),
    ("Trim", 200),
    ("ReportDigest", 100),
    ("Tick", 5_000),
    ("CreateAccount", 400),
    ("RemoveAccount", 100),
];

/// Returns a message for each command that was accepted less often than its minimum for this number of seeds.
pub(crate) fn commands_below_minimum(done: &BTreeMap<&'static str, u64>, seeds: u64) -> Vec<String> {
    let count = |name: &str| done.get(name).copied().unwrap_or(0);
    let few = MIN_COMMAND_COUNTS
        .iter()
        .filter(|(name, floor)| seeds >= MIN_SEEDS_FOR_FLOORS && count(name) < floor * seeds / 100);
    few.map(|(name, floor)| format!("{name}: only {} in {seeds} seeds, at least {floor} in 100", count(name))).collect()
}

macro_rules! counts {
    ($($(#[$doc:meta])* $field:ident >= $floor:literal),+ $(,)?) => {
        /// The number of times that each fault or notable event occurred.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
        pub(crate) struct Faults {
            $($(#[$doc])* pub(crate) $field: u64,)+
        }

        impl Faults {
            /// Adds the counts of another run to these.
            pub(crate) fn add(&mut self, other: &Self) {
                $(self.$field += other.$field;)+
            }

            /// Returns a message for each counter that is below its minimum for this number of seeds. The minimums are
            /// per hundred seeds, and are about a third of the usual counts.
            pub(crate) fn ineffective(&self, seeds: u64) -> Vec<String> {
                let counts = [$((stringify!($field), self.$field, $floor)),+];
                let few = counts
                    .into_iter()
                    .filter(|(_, count, floor)| seeds >= MIN_SEEDS_FOR_FLOORS && *count < floor * seeds / 100);
                few.map(|(what, count, floor)| format!(
                    "{what}: only {count} in {seeds} seeds, at least {floor} in 100"
                ))
                .collect()
            }
        }
    };
}
counts! {
    /// The number of messages that were delivered.
    delivered >= 200_000,
    /// The number of messages that the network lost.
    lost >= 3_000,
    /// The number of messages that were lost because their agent was partitioned.
    lost_in_isolation >= 6_000,
    /// The number of messages that were delayed by seconds.
    late >= 3_000,
    /// The number of messages that were delivered twice.
    doubled >= 1_000,
    /// The number of leaders that were deposed.
    leader_changes >= 500,
    /// The number of times that a leader was partitioned from the other replicas.
    cuts >= 70,
    /// The number of deposed leaders that kept acting as the leader.
    believers >= 130,
    /// The number of writes that were sent to a deposed leader.
    sent_to_deposed >= 1_300,
    /// The number of heartbeats that a leader without a quorum did not answer.
    beats_refused >= 1_000,
    /// The number of reads that failed because no quorum confirmed the leader.
    reads_unconfirmed >= 150,
    /// The number of calls that a replica received and answered while it was partitioned.
    answers_while_cut >= 150,
    /// The number of a deposed leader's pending entries that were never committed.
    entries_dropped >= 300,
    /// The number of a deposed leader's pending entries that its successor committed.
    entries_survived >= 400,
    /// The number of agent crashes.
    agent_crashes >= 500,
    /// The number of host reboots, which kill the host's jobs.
    reboots >= 50,
    /// The number of agents that crashed between two actions of a state machine step.
    torn_actions >= 10,
    /// The number of cleaning runs that were slowed down so that they could miss their deadline.
    slow_runs >= 50,
    /// The number of cleaning runs that failed without a receipt.
    blind_runs >= 20,
    /// The number of returns and reports in which a job declared its worker broken or not reusable.
    declared >= 100,
    /// The number of job keys that were blocked.
    keys_fenced >= 20,
    /// The number of workers that were quarantined.
    workers_fenced >= 6,
    /// The number of health checks that ran while the probed service was down.
    probe_failures >= 100,
    /// The number of probes that the circuit breaker suspended.
    probes_suspended >= 20,
    /// The number of pool outages, in which most workers of a pool failed the same check.
    pool_outages >= 20,
    /// The number of leases granted to workers on probation.
    probation_leases >= 100,
    /// The number of workers that failed again during their probation.
    probation_failed >= 8,
    /// The number of workers that were given up because they were flapping.
    workers_flapping >= 3,
    /// The number of receipts that reported low disk space.
    low_measures >= 20,
    /// The number of receipts that reported just enough disk space for a healthy worker.
    edge_measures >= 200,
    /// The number of borderline disk space reports for a worker that had missed the threshold before.
    edges_unwell >= 15,
    /// The number of cleaning runs that found leftovers.
    residue >= 50,
    /// The number of agents' assignment watches that broke.
    watches_broken >= 1_000,
    /// The number of times that a watcher asked for events that had been compacted.
    compactions >= 50,
    /// The number of clients that died without returning their lease.
    client_deaths >= 70,
    /// The number of client timers that were postponed because the client was paused.
    client_pauses >= 300,
    /// The number of request retries.
    retries >= 8_000,
    /// The number of retries that arrived after their request had expired.
    too_old >= 50,
    /// The number of calls that were refused.
    refusals >= 5_000,
    /// The number of calls that were refused because the guest's account had been removed.
    guests_refused >= 500,
    /// The number of replicas that restarted from their durable rows.
    replica_restarts >= 70,
    /// The number of times that a stalled follower did not apply the entries that it was missing.
    stalls >= 15_000,
    /// The number of leases that were granted.
    grants >= 5_000,
}
