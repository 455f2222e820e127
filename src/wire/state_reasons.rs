//! The table of reason codes that appear on workers, returns and events, with the meaning and remedy of each. The
//! reasons for failed API calls are in `reasons.rs`.
//!
//! Each code is the name of a registry enum variant in UPPER_SNAKE_CASE. The enums are matched exhaustively, so every
//! variant has an entry and `remuda explain WORD` can explain every code that is printed.

use remuda_registry::event::WaiterEnd;
use remuda_registry::failure_policy::NoRetryReason;
use remuda_registry::lease::Declaration;
use remuda_registry::needs::NeedKind;
use remuda_registry::worker::{Cause, MaintenanceReason, RetiredReason, TargetState, Verdict};

/// A reason code that explains a worker's state, the result of its cleaning or an event, with a description and advice
/// for users.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StateReason {
    /// The reason code, such as `DISK_LOW`.
    pub name: &'static str,
    /// A phrase that says where the code is used, such as "of a retired worker".
    pub of: &'static str,
    /// An explanation of the code for users.
    pub meaning: &'static str,
    /// Advice for the operator, or an empty string if no action is needed.
    pub remedy: &'static str,
}

/// Returns all entries for the code `name`. There can be several, because some codes are used in more than one context.
pub fn find(name: &str) -> impl Iterator<Item = &'static StateReason> {
    all().filter(move |reason| reason.name == name)
}

/// Formats a reason with its detail, as in `DISK_LOW: 3 MB free`. Returns just the reason if `detail` is empty.
pub fn with(reason: &str, detail: &str) -> String {
    if detail.is_empty() { reason.to_owned() } else { format!("{reason}: {detail}") }
}

macro_rules! state_reasons {
    ($($rows:ident $row:ident $type:ident $of:literal {
        $($variant:ident $(| $same:ident)? $name:ident $meaning:literal $remedy:literal)+
    })+) => {
        $(
            const $rows: &[StateReason] =
                &[$(StateReason { name: stringify!($name), of: $of, meaning: $meaning, remedy: $remedy }),+];

            #[doc = concat!("Returns the reason code for a [`", stringify!($type), "`].")]
            pub const fn $row(why: &$type) -> &'static str {
                match why { $($type::$variant { .. } $(| $type::$same { .. })? => stringify!($name)),+ }
            }
        )+

        /// Returns all entries in the table.
        pub fn all() -> impl Iterator<Item = &'static StateReason> {
            [$($rows),+].into_iter().flatten()
        }

        #[cfg(test)]
        const VARIANTS: &[(&str, &str)] = &[$($((stringify!($variant), stringify!($name))),+),+];
    };
}

state_reasons! {
    MAINTENANCE maintenance MaintenanceReason "of a worker in Maintenance" {
        DiskLow DISK_LOW
            "The worker's host has too little free disk space for the pool's settings."
            "Free disk space on the host; the worker is checked again automatically. `remuda pool get --all` shows \
             health.disk_free_bytes and health.disk_free_permille."
        InodesLow INODES_LOW
            "The file system of the worker's directory has too few free inodes."
            "Remove files on the host; the worker is checked again automatically. `remuda pool get --all` shows \
             health.inodes_free_permille."
        MemoryLow MEMORY_LOW
            "The worker's host has too little available memory for the pool's settings."
            "Find out what uses the memory of the host; the worker is checked again automatically. \
             `remuda pool get --all` shows health.memory_available_bytes."
        LoadHigh LOAD_HIGH
            "The worker's host is busier than the pool's settings permit."
            "Find out what keeps the host busy; the worker is checked again automatically. `remuda returns get` shows \
             what was measured."
        ClockSkew CLOCK_SKEW
            "The clock of the worker's host differs from the leader's by more than the pool permits."
            "Check time synchronization on the host and on the leader's machine; the worker is checked again \
             automatically."
        ProbeFailed PROBE_FAILED
            "A health probe of the pool failed on the worker."
            "`remuda worker get` names the probe and shows what it reported. Fix that; the worker is checked again \
             automatically."
        LeftoverProcesses LEFTOVER_PROCESSES
            "Processes of an earlier job were still running after cleaning had stopped them."
            "`remuda returns get` lists them. If they survive the next cleaning attempts, restart the host."
        LeftoverFiles LEFTOVER_FILES
            "Files of an earlier job were still there after cleaning had removed them."
            "`remuda returns get` lists them. Remove them by hand if the next attempts fail as well."
        LeftoverMounts LEFTOVER_MOUNTS
            "Mounts of an earlier job were still there after cleaning had removed them."
            "`remuda returns get` lists them. Unmount them by hand if the next attempts fail as well."
        CleaningTimedOut CLEANING_TIMED_OUT
            "The agent did not report a clean worker in time, in any attempt."
            "Check that the agent is running, that its disk has free space, and whether its host is overloaded. If the \
             steps need more time, raise the pool's cleaning.timeout."
        CleaningFailed CLEANING_FAILED
            "A cleaning step failed in every attempt."
            "`remuda worker get` names the step, `remuda returns get` shows what it reported. Fix that; the worker is \
             retried automatically."
        DeclaredBroken DECLARED_BROKEN
            "The worker was reported broken, by the holder of the lease or by the exit status of the job."
            "Examine the host, then run `remuda worker resume` or `remuda worker retire`."
        JobsFailed JOBS_FAILED
            "Too many different jobs in a row failed on the worker, while a job succeeded on another one."
            "`remuda worker get` lists the jobs. The worker is retried automatically. If it is quarantined again, \
             examine the host, then run `remuda worker resume`."
        Held HELD
            "An operator stopped the job and kept its files for inspection."
            "Run `remuda worker resume` when you have finished inspecting the files."
        Operator OPERATOR
            "An operator took the worker out of service."
            "Run `remuda worker resume` to put it back."
        SwapHigh SWAP_HIGH
            "The worker's host uses more swap space than the pool permits."
            "Find out what uses the memory of the host; the worker is checked again automatically. \
             `remuda pool get --all` shows health.swap_used_permille."
        FilesystemReadOnly FILESYSTEM_READ_ONLY
            "The file system of the worker's directory is read-only."
            "Look for disk errors in the host's kernel log: the kernel remounts a file system read-only when its disk \
             fails."
        OomKills OOM_KILLS
            "The kernel killed more processes for lack of memory than the pool permits."
            "Find out what used the memory, then run `remuda worker resume`, which resets the count."
        LinkSlow LINK_SLOW
            "The round-trip time between the worker's agent and the replicas is longer than the pool permits."
            "Check the network between them; the worker is checked again automatically. `remuda pool get --all` shows \
             health.round_trip_ms."
        CallbackFailed CALLBACK_FAILED
            "The worker's agent cannot open new connections to the replicas, so no job can reach it."
            "`remuda worker get` shows the error. Check the agent's `proxy` setting and the firewall. The worker is \
             checked again automatically."
        ProbeUnknown PROBE_UNKNOWN
            "A health probe of the pool could not tell whether the worker is healthy."
            "`remuda worker get` names the probe and shows what it reported. Fix the probe; the worker is checked \
             again automatically."
    }
    GIVEN_UP given_up NoRetryReason "of a worker in Maintenance that is no longer retried" {
        RetriesSpent RETRIES_SPENT
            "The worker failed every automatic retry that the pool's maintenance.retries setting allows."
            "Find the cause with `remuda worker get`, fix it, then run `remuda worker resume`."
        FellInProbation FELL_IN_PROBATION
            "The worker recovered automatically but failed again before it had served the number of successful leases \
             set in the pool's maintenance.probation."
            "The fault is intermittent: examine the host, then run `remuda worker resume`."
        Flapping FLAPPING
            "The worker kept failing and recovering, and reached the pool's limit of maintenance.flaps failures within \
             maintenance.flap_window."
            "`remuda worker get` lists each failure with its return; find their common cause, then run \
             `remuda worker resume`."
    }
    RETIRED retired RetiredReason "of a retired worker" {
        Operator OPERATOR
            "An operator retired the worker."
            "To use its host again, register the worker under a new name."
        Spent SPENT
            "The worker has reached the pool's max_uses or max_age."
            "Register a new worker under a new name, or raise the limit for future workers."
        Lost LOST
            "The worker's agent was unreachable for longer than the pool's retention.lost."
            "The worker returns if its agent reconnects. To give its name to a reinstalled host, run \
             `remuda worker release`."
        DoNotReuse DO_NOT_REUSE
            "The worker was reported as not reusable, by the holder of the lease or by the exit status of the job."
            "Register a new worker under a new name."
        Departed DEPARTED
            "The worker's agent gave it up, because the agent stopped with `on_stop = \"finish\"` or its settings no \
             longer list the worker."
            "No action is needed. The worker returns if its agent registers it again, and is otherwise removed after \
             the pool's retention.retired."
    }
    CAUSES cause Cause "of a cleaning" {
        Joined JOINED "The worker was registered." ""
        Returned RETURNED "The holder of the lease returned the worker." ""
        LeaseExpired LEASE_EXPIRED
            "The lease expired: it was not renewed in time, or it reached the pool's lease.max, which renewals cannot \
             extend."
            "Check that the program that leased the worker was still running and could reach the cluster. For jobs \
             that take longer than lease.max, raise that with `remuda pool update`."
        Drained DRAINED "The job was stopped at the deadline of `remuda worker drain`." ""
        Revoked REVOKED "An operator stopped the job at once." ""
        Rebooted REBOOTED "The worker's host was restarted." ""
        StaleReceipt STALE_RECEIPT
            "The worker's last cleaning was too old or outdated, because the worker or its pool changed or an operator \
             put it back into service."
            ""
        IdleCheck IDLE_CHECK "The worker had been idle for the pool's idle_check interval, or reached max_age." ""
        SharedResidue SHARED_RESIDUE
            "A job on another worker of the same host left something behind that may also affect this worker."
            "`remuda returns get` of the other worker shows what it was."
        HostUnhealthy HOST_UNHEALTHY
            "Another worker of the same host failed a health check, so this worker is checked before its next job."
            "`remuda returns get` of the other worker shows which check failed."
        HealthCheck HEALTH_CHECK
            "The worker failed a health check while it was idle, so the check is repeated. Nothing is cleaned."
            ""
        Retry RETRY "A worker in Maintenance is being retried automatically." ""
        Resumed RESUMED "An operator resumed the worker." ""
        Reconnected RECONNECTED
            "The worker's agent reconnected. If this ended a lease, the cluster was restored from a backup, and the \
             worker has been returned or leased again since."
            ""
    }
    VERDICTS verdict Verdict "of a cleaning run" {
        Clean CLEAN "The worker was found clean and healthy." ""
        Unclean UNCLEAN
            "The worker is not clean: a cleaning step failed, or something that it should have removed was still there."
            "`remuda returns get` shows each step and what it reported."
        Unhealthy UNHEALTHY
            "The worker was clean, but a measurement or a probe failed the pool's health requirements."
            "`remuda returns get` shows what was measured and probed."
        Stopped STOPPED "The job was stopped, and the worker goes to Maintenance without being cleaned." ""
        TimedOut TIMED_OUT
            "The agent did not report in time. The worker is cleaned again."
            "If that happens often, check what slows its host down, or raise the pool's cleaning.timeout."
        Replaced REPLACED "The worker's agent restarted, so the worker is cleaned again." ""
        Lost LOST
            "The worker's agent stopped responding while the worker was being cleaned."
            "Check the worker's host. The worker is cleaned again when the agent reconnects."
        Overtaken OVERTAKEN
            "An operator held or resumed the worker during the cleaning run, so a new run replaced it."
            ""
    }
    OPERATOR_TARGETS then TargetState "of an operator action on a worker" {
        Ready READY
            "The worker is cleaned and stays cordoned."
            "Run `remuda worker uncordon` to put it back."
        Maintenance MAINTENANCE
            "The worker goes out of service."
            "Run `remuda worker resume` to put it back."
        Retired RETIRED
            "The worker is retired after cleaning."
            "To use its host again, register the worker under a new name."
        Held HELD
            "The worker's job is stopped, and its files are kept for examination."
            "Run `remuda worker resume` when you have finished inspecting the files."
    }
    DECLARATIONS declaration Declaration "of a worker, as reported by a job or lease holder" {
        DoNotReuse DO_NOT_REUSE "The worker is not to be used again: it is retired after cleaning." ""
        Broken BROKEN
            "The worker was reported broken: it goes to Maintenance."
            "Examine the host, then run `remuda worker resume` or `remuda worker retire`."
    }
    WAITER_ENDS waiter_end WaiterEnd "of a waiting acquire that ended" {
        Granted | Served GRANTED "The acquire was granted a worker." ""
        Cancelled CANCELLED "The client stopped waiting." ""
        Dropped DROPPED "No replica confirmed for 10 seconds that the client was still waiting." ""
        Expired EXPIRED
            "No worker became free while the acquire waited."
            "Wait for longer, or add workers."
        PoolDeleted POOL_DELETED "The pool was deleted." "Use another pool."
        JobKeyFenced JOB_KEY_FENCED
            "Jobs with this job key (the label that groups related jobs) are blocked because they left too many \
             workers dirty."
            "Find out what the jobs leave behind with `remuda returns list`, then unblock the key with \
             `remuda pool unfence`."
    }
    NEEDS need NeedKind "of a problem that needs attention" {
        NoWorkers NO_WORKERS
            "No job can start, because none of the pool's workers is in service."
            "`remuda worker list` shows the workers. Resume or uncordon them, or start agents with new workers. Delete \
             the pool if it is no longer needed."
        PoolTooSmall POOL_TOO_SMALL
            "Jobs wait for longer than the pool's hosts.max_wait, or give up waiting, because too few workers are free."
            "Add workers, or look for leases that last too long and for workers that are out of service with \
             `remuda worker list`."
        WaitsInVain WAITS_IN_VAIN
            "Jobs can never start: no worker in service has the name or labels that they want, or they need more \
             workers at once than the pool has."
            "`remuda jobs` lists the jobs, and `remuda jobs NAME` says why one waits. Correct what it asks for, or \
             start an agent whose workers fit."
        AgentSilent AGENT_SILENT
            "An agent has stopped responding. Its workers are lost until it reconnects."
            "Check the agent's host. If it is permanently gone, run `remuda worker retire` on its workers, or wait for \
             the pool's retention.lost."
        WorkersRefused WORKERS_REFUSED
            "A host's agent is running, but the cluster refuses to register its workers, for example because the host \
             was reinstalled and its worker names belong to its previous agent."
            "Follow the advice in the DETAIL column of `remuda needs`. The agent tries again about every 30 seconds."
        AgentUnreachable AGENT_UNREACHABLE
            "An agent is running, but a job could not reach it, or the agent cannot call the replicas back."
            "Let the replicas reach the agent's `listen` port, or correct its `advertise` setting. If it uses \
             callbacks, check its proxy and firewall. The entry disappears after 15 minutes without a failure."
        ProbeSuspended PROBE_SUSPENDED
            "A health probe failed on so many workers that the probe itself may be faulty. Its results are ignored \
             until it is resumed."
            "Correct the probe, then run `remuda pool resume-probe`."
        JobKeyFenced JOB_KEY_FENCED
            "Jobs with this job key (the label that groups related jobs) left too many workers dirty, so they get no \
             more workers."
            "Find out what they leave behind with `remuda returns list`, then run `remuda pool unfence`."
        WorkersOutOfService WORKERS_OUT_OF_SERVICE
            "Workers are in Maintenance and will not be retried automatically."
            "`remuda worker get` says why. Fix their hosts, then run `remuda worker resume`."
        WorkersHeldBack WORKERS_HELD_BACK
            "An operator cordoned workers, or sent them to Maintenance, more than a day ago."
            "If that is no longer needed, run `remuda worker uncordon` or `remuda worker resume`."
        PoolOutage POOL_OUTAGE
            "More than half of the pool's workers are in Maintenance for the same reason, so the cause is probably \
             something that they share."
            "`remuda worker get` shows what failed on one of them. Fix the cause. The workers are retried every minute \
             and return to service automatically."
        AllJobsFailing ALL_JOBS_FAILING
            "Many jobs in a row have failed, and none has succeeded on any worker of the pool. The workers stay in \
             service."
            "`remuda jobs` lists the jobs, and `remuda logs NAME` shows why one failed. The next successful job clears \
             this."
        HostsFailing HOSTS_FAILING
            "The pool's managed hosts cannot be started, listed or deleted, or the pool has no controller. The DETAIL \
             column of `remuda needs` says which."
            "Read the log of `remuda hosts serve`. If hosts do not join, check that their image has `remuda` and can \
             reach the replicas. The controller keeps trying, one host at a time."
        HostsAwaitAdoption HOSTS_AWAIT_ADOPTION
            "This cluster was restored from a backup, so it neither creates nor deletes the pool's managed hosts."
            "If the original cluster is gone for good, run `remuda hosts adopt`. In a drill, do not: it would delete \
             the original cluster's machines."
        HandoverWaiting HANDOVER_WAITING
            "Lease-only workers are not cleaned yet, because a former holder may still be using them. The DETAIL \
             column of `remuda needs` has the deadline."
            "Wait for the holder's return or the deadline. If you know that nobody uses a worker, run \
             `remuda worker confirm-stopped`."
        ResourceShared RESOURCE_SHARED
            "Lease-only workers have identical annotations, so they may stand for one resource. Two jobs could then \
             use that resource at the same time."
            "Retire the duplicates. If the resources differ, give each worker its own `resource` in its agent's \
             settings."
        PoolChangePending POOL_CHANGE_PENDING
            "An agent's settings name another pool for a worker, but the worker is still leased out in its old pool."
            "Retire the worker with `remuda worker retire`, and then restart its agent."
        OutsideProcesses OUTSIDE_PROCESSES
            "A worker is not cleaned, because a process that started during its lease still uses its \
             `cleaning.folders`. Remuda did not start that process, so it does not kill it."
            "End the process, and the worker returns by itself. Start jobs with `remuda enter`, so that their \
             processes end with their lease."
        RootBuildFailed ROOT_BUILD_FAILED
            "A host cannot build the pool's fresh root. If only the root's source has changed, jobs get the previous \
             one. Otherwise the host runs no jobs."
            "The DETAIL column of `remuda needs` has the error. Correct the pool's `root` settings or their source. \
             The host keeps trying."
        ReplicasFull REPLICAS_FULL
            "Every replica has less free disk space than `storage.disk_reserve_bytes`, so no job can get a worker."
            "Free up space on the disks that hold the replicas' `data_dir`. The replicas recover automatically."
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::convert::upper_snake_case;

    #[test]
    fn codes_match_enum_variant_names() {
        for (variant, name) in VARIANTS {
            assert_eq!(upper_snake_case(variant), *name);
        }
        assert_eq!(VARIANTS.len(), all().count());
        assert_eq!(maintenance(&MaintenanceReason::ProbeFailed { name: "db".into() }), "PROBE_FAILED");
        assert_eq!(find("DECLARED_BROKEN").count(), 1);
        assert_eq!([with("A", "b"), with("A", "")], ["A: b", "A"]);
    }

    #[test]
    fn every_out_of_service_reason_has_a_remedy() {
        for why in [MAINTENANCE, GIVEN_UP, RETIRED].into_iter().flatten() {
            assert!(!why.remedy.is_empty(), "{}", why.name);
        }
    }
}
