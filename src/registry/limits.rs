//! The cluster-wide limits and feature levels of the registry, with the reason for each.
//!
//! The ranges for per-pool settings are in [`crate::model::pool`].

use crate::time::Millis;

/// The maximum number of commands in one log entry, which keeps an entry small enough to replicate within a tick.
pub const FRAME_COMMANDS_MAX: usize = 256;
/// The maximum number of commands, such as lease expiries, that one call of the leader's reconciler (`due`) proposes.
/// This many fill one log entry.
pub const DUE_MAX: usize = FRAME_COMMANDS_MAX;
/// The maximum number of workers leased to queued requests in one log entry. This bounds the work of an entry that
/// frees many workers; later entries serve the remaining requests.
pub const GRANTS_PER_ENTRY_MAX: usize = 256;
/// The maximum number of distinct sets of worker labels (classes) in a pool, while the cluster's feature level is below
/// 5.
pub(crate) const CLASSES_PER_POOL_MAX: usize = 1_000;
/// The maximum number of classes (distinct sets of worker labels) in a pool, from feature level `LARGE_POOLS_LEVEL`.
/// Every host has its own class.
pub const CLASSES_PER_LARGE_POOL_MAX: usize = 20_000;
/// Bounds the memory of a pool's queue, which records the sets of worker labels that each waiting selector matches.
/// With this many matches, the pool stops queueing requests with new selectors.
///
/// Each match takes from 2 bits to 16 bytes. A pool with up to 2,000 label sets never reaches this limit.
pub(crate) const WAITING_MATCHES_PER_POOL_MAX: usize = 2_000_000;
/// The maximum number of distinct selectors among a pool's queued requests. A freed worker is offered to the queue of
/// each selector that matches its labels.
pub(crate) const WAITING_SELECTORS_PER_POOL_MAX: usize = 1_000;
/// The maximum number of requirements in a selector. Each is looked up in the pool's index of labels.
pub const SELECTOR_REQUIREMENTS_MAX: usize = 64;
/// The maximum number of workers per agent. An entry that opens or ends a session updates each of them.
pub const WORKERS_PER_AGENT_MAX: usize = 1_024;
/// The maximum number of labels on a worker, and separately of annotations. They are included in every response about
/// the worker.
pub const LABELS_MAX: usize = 64;
/// The maximum number of steps in a cleaning plan.
pub const PLAN_STEPS_MAX: usize = 64;
/// The maximum number of step results, and separately of probe results, in an agent's cleaning report. It is twice the
/// size of the largest cleaning plan, which leaves room for entries that this version does not know.
pub(crate) const RECEIPT_ENTRIES_MAX: usize = 2 * PLAN_STEPS_MAX;
/// The maximum size in bytes of the diagnostic text for a cleaning step, probe or maintenance reason. It is enough for
/// diagnosis but cannot fill a disk.
pub const EVIDENCE_BYTES_MAX: usize = 4_096;
/// The maximum length in bytes of an operator's reason.
pub const REASON_BYTES_MAX: usize = 1_024;
/// The longest time that an acquire request may wait, which allows for an overnight queue.
pub const WAIT_MAX: Millis = Millis::hours(24);
/// The longest time that an acquire request may wait below [`LONG_WAIT_LEVEL`].
pub(crate) const SHORT_WAIT_MAX: Millis = Millis::hours(1);
/// The feature level that lets an acquire request wait for longer than an hour.
pub(crate) const LONG_WAIT_LEVEL: u32 = 2;
/// The feature level that lets an acquire request several workers at once.
pub const COUNT_LEVEL: u32 = 2;
/// The maximum number of workers in one acquire request, which is a quarter of what one log entry may grant.
pub const COUNT_MAX: u32 = 64;
/// The default time window in which a request may be retried.
pub const REQUEST_WINDOW: Millis = Millis::secs(60);
/// The longest retry window of a request, which bounds how long its response is stored.
pub const REQUEST_WINDOW_MAX: Millis = Millis::mins(10);
/// The maximum amount by which a client's estimate of the cluster's replicated clock (log time) may lag behind the
/// leader's reading.
pub(crate) const REQUEST_TIME_AGE_MAX: Millis = Millis::secs(30);
/// How long the response to a finished acquire request is kept to answer retries. The time starts when the request
/// leaves the queue without a worker, or when its lease is claimed by the client or ends.
pub(crate) const REQUEST_LINGER: Millis = Millis::secs(60);
/// The maximum number of unacknowledged responses stored for the retries of one client library instance.
pub(crate) const OUTCOMES_PER_CLIENT_MAX: usize = 4_096;
/// The maximum number of responses that the cluster stores to answer retries.
pub const OUTCOMES_MAX: usize = if cfg!(test) { 5_000 } else { 1_000_000 };
/// The grace period for which deadlines, such as lease expiries, are not enforced after an election or a loss of
/// quorum.
pub const GRACE: Millis = Millis::secs(5);
/// The longest that grace periods can postpone a deadline, so that repeated elections cannot delay it forever.
pub(crate) const GRACE_PAST_DEADLINE_MAX: Millis = Millis::secs(15);
/// The maximum time that a lease holder has to give its worker back after the job on that worker was lost.
pub(crate) const INTERRUPTED_DEADLINE_MAX: Millis = Millis::secs(60);
/// The number of times that an agent's reconnection may restart a cleaning run before the run counts as a failed
/// attempt.
pub(crate) const REPLACEMENTS_MAX: u32 = 10;
/// How long a queued acquire request must wait to gain one priority point. Its priority rises up to the pool's maximum.
pub(crate) const PRIORITY_RISE_EVERY: Millis = Millis::secs(30);
/// The share of a pool's workers, in permille, that may undergo the periodic health check of idle workers at the same
/// time. One worker is always allowed, however small the pool is.
pub(crate) const IDLE_CHECK_PERMILLE_MAX: usize = 50;
/// The number of expired rows, such as old events, that one `Trim` command deletes.
pub(crate) const TRIM_ROWS_MAX: usize = 1_024;
/// The number of expired rows that all `Trim` commands in one log entry may delete. This takes a few milliseconds,
/// during which no call is answered.
pub(crate) const TRIM_ROWS_PER_ENTRY_MAX: usize = 8 * TRIM_ROWS_MAX;
// The cluster-wide retention limits are deliberately not configurable. Trimming happens in `apply`, so a value from a
// replica's own configuration would make the states diverge. These limits also bound memory use, since the rows' keys
// and hashes stay in memory, and the time to load a state. No pool's owner should be able to raise those for everyone.
// To keep events for longer, watch them: a watcher that resumes within the hour misses none. The retention of a pool's
// Lost, Retired and held workers is a pool setting, which is replicated through the log.
/// The age at which events are trimmed. An hour is long enough for a watcher to restart.
pub(crate) const EVENTS_AGE_MAX: Millis = Millis::hours(1);
/// The maximum number of stored events. Memory holds one hash per revision, and the disk holds the events.
pub const EVENTS_MAX: usize = 1_000_000;
/// The number of events above the maximum at which trimming starts, so that each trim removes many.
pub(crate) const EVENTS_SLACK: usize = EVENTS_MAX / 100;
/// The age at which the records of finished worker returns are deleted. It lets operators inspect last night's
/// cleanings in the morning.
pub(crate) const RETURNS_AGE_MAX: Millis = Millis::hours(24);
/// The maximum number of finished worker returns kept in the history, with their cleaning runs and receipts. Failed
/// returns are deleted last.
pub(crate) const RETURNS_MAX: usize = if cfg!(test) { 400 } else { 100_000 };
/// The number of unsuccessful jobs that a full job history keeps in preference to successful ones. Unsuccessful jobs
/// beyond this number are deleted first, so that a flood of failures leaves room for other jobs.
pub(crate) const FAILED_JOBS_KEPT: usize = RETURNS_MAX / 2;
/// The number of finished worker returns above [`RETURNS_MAX`] at which old ones start to be deleted.
pub(crate) const RETURNS_SLACK: usize = RETURNS_MAX / 100;
/// The maximum number of job keys (labels that group related jobs) whose failures a pool tracks, which bounds memory
/// use. Further keys are not counted until some expire.
///
/// A key is tracked only after one of its jobs has left a worker dirty, so reaching the limit suggests an attack.
pub(crate) const JOB_KEYS_PER_POOL_MAX: u64 = if cfg!(test) { 5 } else { 10_000 };
/// The maximum number of job keys whose cache resets a pool remembers, which bounds the size of their row. One more
/// resets all of the pool's caches, so that none of the forgotten ones is used again.
pub(crate) const CACHE_RESETS_PER_POOL_MAX: usize = if cfg!(test) { 3 } else { 1_000 };
/// The number of revisions between comparisons of the replicas' state digests.
pub const DIGEST_MARK_REVISIONS: u64 = 10_000;
/// The log time between comparisons of the replicas' state digests.
pub(crate) const DIGEST_MARK_EVERY: Millis = Millis::mins(10);
/// The number of recent state digest comparisons for which the replicas' reports are kept.
pub const DIGEST_MARKS_MAX: usize = 16;
/// The number of bits by which the Unix time in milliseconds is shifted to seed the fencing token counter, so that a
/// restore or a second bootstrap never reissues an old token.
pub(crate) const TOKENS_PER_MILLISECOND_BITS: u32 = 20;
/// The feature level of a newly bootstrapped cluster. It must never change, because a log's first entry must produce
/// the same state in every release.
pub const FEATURE_LEVEL_FIRST: u32 = 1;
/// The lowest feature level at which a cluster serves. A cluster below it raises itself, so the rules of lower levels
/// only replay old log entries.
pub const FEATURE_LEVEL_MIN: u32 = 8;
/// The highest feature level that this build supports.
pub const FEATURE_LEVEL: u32 = 9;
/// The feature level from which the current Raft voters are the replicas that compare checksums of their state. Below
/// it, the cluster's original voters do, because release 0.1.0 ignores log entries that change the membership.
pub(crate) const MEMBER_DIGESTS_LEVEL: u32 = 2;
/// The feature level that introduces accounts.
pub const ACCOUNTS_LEVEL: u32 = 2;
/// The feature level that introduces caches, the preference for workers with a job's cache, and teams for accounts.
pub(crate) const CACHES_LEVEL: u32 = 3;
/// The feature level from which a job can reset the caches of its job key on all workers.
pub(crate) const CACHE_RESETS_LEVEL: u32 = 8;
/// The feature level that introduces fresh roots, which give each job its own root file system.
pub const ROOTS_LEVEL: u32 = 3;
/// The feature level that introduces the job history, stopping jobs, and access to a job without holding its lease.
pub const JOBS_LEVEL: u32 = 3;
/// The feature level that introduces fair sharing: the pool settings `share_by`, `make_way` and `limits`, and per-team
/// usage statistics.
pub const SHARING_LEVEL: u32 = 3;
/// The feature level that introduces the current rules for handling failed jobs and failed health checks.
///
/// * A worker is quarantined only if jobs succeed on other workers, and its quarantine ends by itself.
/// * Job keys (labels that group related jobs) belong to a team.
/// * A failure during a pool-wide outage does not use up a worker's retries.
/// * A lease holder can report that it started no job.
/// * Pools have [`FailureOptions`](crate::model::failure_policy::FailureOptions).
pub const AVAILABILITY_LEVEL: u32 = 4;
/// The feature level from which a running job cannot change its labels to escape preemption, limits or fair sharing.
pub(crate) const SHARING_LABELS_LEVEL: u32 = 4;
/// The feature level that introduces container images and fresh roots without a network.
pub(crate) const IMAGES_LEVEL: u32 = 4;
/// The feature level from which an agent can withdraw its workers and register them again later. It also lets an
/// operator free the name of a worker that was retired while its agent was disconnected.
pub const DEPARTURES_LEVEL: u32 = 4;
/// The feature level from which a removed or expired account cannot be recreated with its old access token. From this
/// level, a request to create an account that exists with other settings is refused too.
pub(crate) const REVOKED_TOKENS_LEVEL: u32 = 5;
/// The feature level from which a lease-only worker (one that runs no commands) is not cleaned while a former lease
/// holder may still be using it.
///
/// From this level, a free worker is also cleaned again when an operator resumes it, or when its labels, annotations or
/// hooks change.
pub(crate) const HANDOVER_LEVEL: u32 = 5;
/// The feature level that raises the limit on a pool's distinct sets of worker labels to
/// [`CLASSES_PER_LARGE_POOL_MAX`].
const LARGE_POOLS_LEVEL: u32 = 5;
/// The feature level from which pools can have managed hosts.
pub const HOSTS_LEVEL: u32 = 5;
/// The feature level from which a pool's unset timeouts are computed from its other settings.
///
/// Also from this level:
///
/// * Agents honor the configured interval between the tries of a health probe.
/// * Changed pool settings apply to the deadlines that workers are already waiting for.
/// * A failed health check is repeated on the host's other free workers.
pub(crate) const SETTINGS_LEVEL: u32 = 6;
/// The feature level from which a worker can be given back by naming its job, and an agent needs no address for running
/// commands.
///
/// It also changes two rules for workers that run no commands. Every cleaning of such a worker waits until its former
/// lease holders have stopped using it, and the health of its agent's host is ignored.
pub const SCHEDULERS_LEVEL: u32 = 6;
/// The feature level that refines the rules for managed hosts, which are the machines that `remuda hosts serve` creates
/// and deletes.
///
/// * Jobs go to the oldest hosts first.
/// * A host counts as started only once one of its workers passes its health checks.
/// * A host is kept while it has unread job results.
/// * A pool whose host controller is not running is reported.
pub const HOST_STATUS_LEVEL: u32 = 6;
/// The feature level from which a pool's health pass rate counts only the health checks that follow a lease.
pub(crate) const RETURN_STATISTICS_LEVEL: u32 = 6;
/// The feature level from which pools, workers, waiters and accounts can store additional fields.
pub(crate) const EXTENSIONS_LEVEL: u32 = 7;
/// The feature level from which a worker's obligations last through every change of state. They include its owed
/// cleaning, declarations and operator actions. This level also lets a lease-only worker name its resource.
pub const OBLIGATIONS_LEVEL: u32 = 7;
/// The feature level from which a pool's thresholds apply to the lease-only workers of an agent with `measure_host`.
pub(crate) const MEASURED_HOST_LEVEL: u32 = 7;
/// The feature level from which an operator's hold on a managed host ends when its machine no longer exists. From this
/// level, a host's failed start also includes the error of the failed check.
pub const HOST_FAILURES_LEVEL: u32 = 7;
/// The feature level from which a pool records the jobs that it turns away, how its jobs end, and why its last worker
/// retired.
pub(crate) const POOL_ACTIVITY_LEVEL: u32 = 7;
/// The feature level from which each reason that keeps a worker out of service is a separate record with its source, so
/// that undoing one order leaves the others in force. From this level, a managed host also waits for former holders.
pub const ORDER_SOURCES_LEVEL: u32 = 8;
/// The feature level that added the pool settings `lease.unique_job_ids` and `cleaning.wait_for_processes`.
pub const OWN_SCHEDULER_LEVEL: u32 = 8;
/// The feature level from which a pool records the jobs that could not reach their agents, keeps its record of missed
/// jobs when workers come and go, and takes workers out of service whose agents cannot call back.
pub const MISSED_JOBS_LEVEL: u32 = 8;
/// The feature level from which free workers are cleaned again when their pool's additional directories or guarded
/// paths change.
pub(crate) const CLEANED_PATHS_LEVEL: u32 = 8;
/// The feature level from which a job can enter its lease from the worker's host, and an acquire can be identified by
/// its job instead of a request ID.
pub const ENTERED_JOBS_LEVEL: u32 = 9;
/// The feature level from which a cleaning waits by default for the processes that use a pool's directories, and that
/// wait counts as no failure.
pub const PROCESS_WAIT_LEVEL: u32 = 9;
/// The feature level from which a worker records that its host could not build the pool's root, and is retried at once
/// if the plan has changed during its failed cleaning.
pub(crate) const ROOT_FAILURES_LEVEL: u32 = 9;
/// The feature level from which an undo removes only its actor's orders, a worker with an order is not cleaned, and a
/// new worker inherits the orders for its host.
pub const OWN_ORDERS_LEVEL: u32 = 9;
/// The feature level from which agents check their idle workers, and thresholds apply to a pool's `cleaning.folders`.
pub const IDLE_HEALTH_LEVEL: u32 = 9;
/// The feature level from which jobs are isolated from their host, and a worker that cannot do that stays out of service.
pub const ISOLATION_LEVEL: u32 = 9;
/// The feature level from which a job prefers the worker of its checkout's previous job.
pub(crate) const PREVIOUS_WORKER_LEVEL: u32 = 9;
/// The feature level at which an account's jobs end with it, and agents tell a restored cluster about their workers.
pub const REVOCATIONS_LEVEL: u32 = 9;
/// The reason that is recorded for the jobs that end with their account.
pub const ACCOUNT_REMOVED_REASON: &str = "its account was removed";
/// How long the lease of an entered job lasts after each report of its agent, and thus how long that agent may be down.
pub(crate) const ENTERED_JOB_TTL: Millis = Millis::mins(10);
/// The number of obligations at which a worker accepts no orders from further selections. They share the worker's row,
/// which every change of its state rewrites.
pub const OBLIGATIONS_PER_WORKER_MAX: usize = if cfg!(test) { 8 } else { 64 };
/// The number of removed workers and unclaimed resources whose obligations are kept. Each takes a few hundred bytes.
pub(crate) const INHERITANCES_MAX: usize = if cfg!(test) { 3 } else { 100_000 };
/// The maximum number of unread results of detached jobs that are recorded for a host. Every heartbeat lists them, and
/// only the latest result determines how long the host is kept.
pub const UNREAD_RESULTS_MAX: usize = 32;
/// The maximum number of workers whose deadlines are recomputed when a pool's settings change, which bounds the work of
/// that log entry. Any further worker adopts the new settings when its state next changes.
pub(crate) const RESCHEDULED_WORKERS_MAX: usize = 10_000;
/// The highest allowed value of a pool's `hosts.max` setting. It is limited because the host controller reads all hosts
/// of its pool in one message.
pub(crate) const HOSTS_PER_POOL_MAX: u32 = 10_000;
/// The highest allowed value of a pool's `hosts.min_idle` setting, which is the number of free workers to keep in
/// reserve.
pub(crate) const IDLE_WORKERS_MAX: u32 = 1_000_000;
/// The shortest time that a client gets to stop using a lease-only worker (one that runs no commands) after its lease
/// was taken away.
///
/// The client finds out at its next renewal, which comes after a third of the granted time. That leaves at least two
/// thirds of this time, which covers the six seconds that `remuda acquire` needs to stop its command.
pub(crate) const HOLDER_STOP_TIME_MIN: Millis = Millis::secs(10);
/// The longest wait between retries of a worker whose failure is attributed to a pool-wide outage. This bounds how long
/// a pool stays empty after the cause of an outage is gone.
pub(crate) const OUTAGE_RETRY_INTERVAL: Millis = Millis::mins(1);
/// The maximum number of entries in a pool's `limits` setting, which caps the workers that certain jobs may hold. Each
/// lease that begins or ends updates every limit that applies.
pub const LIMITS_PER_POOL_MAX: usize = 16;
/// The maximum number of teams per pool whose usage is tracked individually.
pub const TEAMS_PER_POOL_MAX: usize = 2_000;
/// How long a job waits before another job is preempted for it. In a busy pool some job usually ends sooner, so no work
/// is lost.
pub const MAKE_WAY_AFTER: Millis = Millis::secs(30);
/// The maximum number of queued requests for which one command preempts jobs.
pub(crate) const ASKERS_PER_COMMAND_MAX: u32 = 64;
/// The maximum length in bytes of a label key, including its prefix.
pub(crate) const LABEL_KEY_BYTES_MAX: usize = 317;
/// How long an account's temporary access to a job whose lease it does not hold stays valid.
pub(crate) const VISIT: Millis = Millis::hours(1);
/// The maximum number of visits (temporary access to a job without its lease) stored per worker, including ended ones.
/// They share one row, which each visit rewrites.
pub(crate) const VISITS_PER_WORKER_MAX: usize = if cfg!(test) { 3 } else { 64 };
/// The maximum number of workers that are cleaned and checked again right away when a pool's plan changes. Any further
/// worker gets a new root file system with its next job, and the other changes with its next cleaning.
pub(crate) const ROOT_RECHECKS_MAX: usize = 10_000;
/// The number of caches tracked per worker, which is more than most disks can hold.
pub(crate) const WARM_CACHES_MAX: usize = 4;
/// The maximum number of free workers holding a job's cache that are tested against the job's selector when a worker is
/// chosen.
pub(crate) const WARM_WORKERS_MAX: usize = 64;
/// The maximum number of accounts for agents and their invites. An agent has one while its host is known, and for
/// [`AGENT_ACCOUNT_KEPT`] afterward.
pub(crate) const ACCOUNTS_MAX: usize = if cfg!(test) { 20 } else { 100_000 };
/// The maximum number of other accounts. They have their own limit, so that joining hosts cannot stop an operator from
/// creating one. Below [`EXACT_LIMITS_LEVEL`], they can also take the room of agents.
pub(crate) const ACCOUNTS_RESERVED: usize = 1_000;
/// The feature level from which each kind of account has its own limit, and every refusal names its limit.
pub(crate) const EXACT_LIMITS_LEVEL: u32 = 9;
/// The maximum number of pool names or prefixes in an account's scope.
pub const ACCOUNT_POOLS_MAX: usize = 64;
/// How long an agent's account is kept after its last session and worker are gone, so that a machine that was off for a
/// while need not join again.
pub(crate) const AGENT_ACCOUNT_KEPT: Millis = Millis::hours(30 * 24);
/// The maximum number of waiters in a pool. Each uses memory on every replica, and a longer queue indicates an outage.
pub const WAITERS_PER_POOL_MAX: u64 = 100_000;
/// The feature level from which a pool's full queue has extra room for requests from teams other than those that filled
/// it.
pub(crate) const QUEUE_RESERVE_LEVEL: u32 = 6;
/// The maximum number of queued requests and other rows that one log entry removes from deleted pools. It bounds the
/// entry's work and the number of events that it produces.
pub const POOL_ENDINGS_PER_ENTRY_MAX: usize = 1_024;
/// The maximum length in bytes of a pool or worker name.
pub(crate) const NAME_BYTES_MAX: usize = 63;
/// The maximum length in bytes of other IDs, such as those of jobs, agents, requests and holders.
pub const ID_BYTES_MAX: usize = 256;
/// How long the deletion of expired rows is delayed, so that each `Trim` command removes many.
pub(crate) const TRIM_SLACK: Millis = Millis::secs(10);

// A restored cluster's counters start above anything that the old cluster can have issued since the backup. Each is
// set to an amount per millisecond elapsed since the Unix epoch, plus a constant that allows for clock skew.
/// The constant by which a restore from backup raises the fencing token counter, in addition to `2^20` per elapsed
/// millisecond ([`TOKENS_PER_MILLISECOND_BITS`]).
pub(crate) const RESTORED_TOKENS: u64 = 1 << 40;
/// The constant by which a restore from backup raises the revision (the Raft log position), so that no revision of the
/// old cluster is reused.
pub(crate) const RESTORED_REVISIONS: u64 = 1 << 32;
/// The amount by which a restore raises the revision per elapsed millisecond, which exceeds the growth rate of any log.
pub(crate) const REVISIONS_PER_MILLISECOND: u64 = 1 << 6;
/// The constant by which a restore from backup raises the Raft term, in addition to one per elapsed millisecond.
pub(crate) const RESTORED_TERMS: u64 = 1 << 20;
/// The constant by which a restore advances log time, in addition to the elapsed time. It exceeds
/// [`REQUEST_WINDOW_MAX`], so every earlier request is too old to execute again.
pub(crate) const RESTORED_TIME: Millis = Millis::mins(15);
/// The minimum time for which a lease restored from a backup stays valid while it waits for its agent to reconnect and
/// confirm it.
pub(crate) const INHERITED_LEASE_MIN: Millis = Millis::mins(10);

/// Returns the maximum number of classes (distinct label sets) in a pool of a cluster at this feature level.
pub(crate) const fn class_limit(feature_level: u32) -> usize {
    if feature_level >= LARGE_POOLS_LEVEL { CLASSES_PER_LARGE_POOL_MAX } else { CLASSES_PER_POOL_MAX }
}
/// The feature level from which a cleaning waits for the local command of any lease, a replica can claim a grant, a
/// limit counts a stopped job until its worker is clean, and a worker remembers the IDs of its recent jobs.
pub const HOLDERS_LEVEL: u32 = 9;
/// How long after a job has ended a request without an epoch can still mean that job. This is far longer than clients
/// retry, but short enough for a nightly job to reuse its ID.
pub const REUSED_ID_WINDOW: Millis = Millis::hours(1);
/// The number of job IDs that a worker remembers for [`REUSED_ID_WINDOW`], whatever the shared history forgets.
pub(crate) const RECENT_JOBS_MAX: usize = 16;
