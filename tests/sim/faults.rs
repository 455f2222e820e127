//! How often what went wrong, counted where it had its effect; and how often it must have, over all seeds.
//!
//! A fault that has become ineffective tries nothing any more, and every promise holds under it.
//!
//! Never here: when a fault strikes.

use std::collections::BTreeMap;

/// Fewer seeds than this are no sample: floors are asked of more only.
const SAMPLE: u64 = 50;

/// Commands that must have been accepted, each this often in a hundred seeds. What is missing here needs more workers or
/// waiters than a simulation has (GrantOwed, EmptyPool).
const DONE: [(&str, u64); 31] = [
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
    ("Admit", 50),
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

/// What was done less often than it must be in this many seeds.
pub(crate) fn undone(done: &BTreeMap<&'static str, u64>, seeds: u64) -> Vec<String> {
    let count = |name: &str| done.get(name).copied().unwrap_or(0);
    let few = DONE.iter().filter(|(name, floor)| seeds >= SAMPLE && count(name) < floor * seeds / 100);
    few.map(|(name, floor)| format!("{name}: only {} in {seeds} seeds, at least {floor} in 100", count(name))).collect()
}

macro_rules! counts {
    ($($(#[$doc:meta])* $field:ident >= $floor:literal),+ $(,)?) => {
        /// How often what went wrong.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
        pub(crate) struct Faults {
            $($(#[$doc])* pub(crate) $field: u64,)+
        }

        impl Faults {
            /// Adds another run's.
            pub(crate) fn add(&mut self, other: &Self) {
                $(self.$field += other.$field;)+
            }

            /// What happened less often than it must in this many seeds. Floors are per hundred seeds: about a third
            /// of what is usual.
            pub(crate) fn ineffective(&self, seeds: u64) -> Vec<String> {
                let counts = [$((stringify!($field), self.$field, $floor)),+];
                let few = counts.into_iter().filter(|(_, count, floor)| seeds >= SAMPLE && *count < floor * seeds / 100);
                few.map(|(what, count, floor)| format!("{what}: only {count} in {seeds} seeds, at least {floor} in 100")).collect()
            }
        }
    };
}
counts! {
    /// Messages that arrived.
    delivered >= 200_000,
    /// Messages lost.
    lost >= 3_000,
    /// Messages of an agent that nothing reached.
    lost_in_isolation >= 6_000,
    /// Messages that came seconds late.
    late >= 3_000,
    /// Messages that came twice.
    doubled >= 1_000,
    /// Leaders deposed.
    leader_changes >= 500,
    /// Leaders cut off from the others.
    cuts >= 70,
    /// Deposed leaders that went on believing.
    believers >= 130,
    /// Writes that came to a leader of the past.
    sent_to_deposed >= 1_300,
    /// Heartbeats that a leader without a quorum did not answer.
    beats_refused >= 1_000,
    /// Reads that no quorum confirmed.
    reads_unconfirmed >= 150,
    /// Calls that were sent to and answered by a replica that was cut off.
    answers_while_cut >= 150,
    /// Entries of a deposed leader that were not committed.
    entries_dropped >= 300,
    /// Entries of a deposed leader that its successor committed.
    entries_survived >= 400,
    /// Agents that died.
    agent_crashes >= 500,
    /// Hosts that went down under their jobs.
    reboots >= 50,
    /// Agents that died between two actions.
    torn_actions >= 10,
    /// Runs slower than their deadline.
    slow_runs >= 50,
    /// Runs that left no receipt.
    blind_runs >= 20,
    /// Returns and reports by which a job declared its worker unfit.
    declared >= 100,
    /// Job keys that were fenced.
    keys_fenced >= 20,
    /// Workers that were fenced.
    workers_fenced >= 6,
    /// Checks while what the probe asks was not there.
    probe_failures >= 100,
    /// Probes that were suspended for that.
    probes_suspended >= 20,
    /// Times at which most of a pool failed the same check.
    pool_outages >= 20,
    /// Leases of workers on probation.
    probation_leases >= 100,
    /// Workers that fell before their probation was over.
    probation_failed >= 8,
    /// Workers that were given up for flapping.
    workers_flapping >= 3,
    /// Hosts that were low on disk.
    low_measures >= 20,
    /// Hosts that had just enough for a worker that was well.
    edge_measures >= 200,
    /// Of them, under a worker that had missed it before.
    edges_unwell >= 15,
    /// Runs that found something left.
    residue >= 50,
    /// Streams of assignments that broke.
    watches_broken >= 1_000,
    /// Watchers that were refused because what they asked for is gone.
    compactions >= 50,
    /// Clients that died and left their lease behind.
    client_deaths >= 70,
    /// Steps that a sleeping client put off.
    client_pauses >= 300,
    /// Requests that were sent again.
    retries >= 8_000,
    /// Retries that came after their window.
    too_old >= 50,
    /// Calls that were refused.
    refusals >= 5_000,
    /// Calls of guests whose account had been removed.
    guests_refused >= 500,
    /// Replicas that started anew from their durable copy.
    replica_restarts >= 70,
    /// Times at which a replica that lacked entries applied none.
    stalls >= 15_000,
    /// Workers granted.
    grants >= 5_000,
}
