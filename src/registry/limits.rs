//! Every bound of the registry, each with its reason.
//!
//! A bound that a pool may choose within is in [`crate::pool`]; these hold for the whole group.

use crate::time::Millis;

/// Commands in one frame: an entry must stay small enough to replicate within a tick.
pub const FRAME_COMMANDS_MAX: usize = 256;
/// Commands that one call of `due` returns: one frame's worth.
pub const DUE_MAX: usize = FRAME_COMMANDS_MAX;
/// Workers granted to waiters in one entry: bounds one that frees many at once; `grants_pending` says that there are more.
pub const GRANTS_PER_ENTRY_MAX: usize = 256;
/// Classes (distinct label sets) in a pool: a new selector is matched against every class once.
pub const CLASSES_PER_POOL_MAX: usize = 1_000;
/// Distinct selectors with waiters in a pool: a freed worker asks each one that matches its class.
pub const WAITING_SELECTORS_PER_POOL_MAX: usize = 1_000;
/// Selectors of a pool whose matching classes are remembered: above that all are forgotten, and asked again.
pub const SELECTOR_CACHE_MAX: usize = 4_096;
/// Requirements in one selector: each is evaluated against each class once.
pub const SELECTOR_REQUIREMENTS_MAX: usize = 64;
/// Workers of one agent: an entry that opens or ends its session touches each of them.
pub const WORKERS_PER_AGENT_MAX: usize = 1_024;
/// Labels of a worker, and its annotations: they travel in every answer.
pub const LABELS_MAX: usize = 64;
/// Steps in a cleaning plan.
pub const PLAN_STEPS_MAX: usize = 64;
/// Entries of a receipt, of each kind: every step or probe of a plan, and as many that this version does not know.
pub const RECEIPT_ENTRIES_MAX: usize = 2 * PLAN_STEPS_MAX;
/// Bytes of evidence kept with a step, a check or a reason: enough for a human, too little to fill a disk.
pub const EVIDENCE_BYTES_MAX: usize = 4_096;
/// Bytes of free text in an operator's reason.
pub const REASON_BYTES_MAX: usize = 1_024;
/// Longest time for which an acquire may wait: a night's queue.
pub const WAIT_MAX: Millis = Millis::hours(24);
/// The same below [`LONG_WAIT_LEVEL`].
pub const SHORT_WAIT_MAX: Millis = Millis::hours(1);
/// From this feature level on an acquire may wait for longer than an hour.
pub const LONG_WAIT_LEVEL: u32 = 2;
/// From this feature level on an acquire may want several workers at once.
pub const COUNT_LEVEL: u32 = 2;
/// Workers that one acquire may want: a quarter of what an entry may grant.
pub const COUNT_MAX: u32 = 64;
/// Default window in which a request may be retried.
pub const REQUEST_WINDOW: Millis = Millis::secs(60);
/// Longest window: outcome rows must not live for ever.
pub const REQUEST_WINDOW_MAX: Millis = Millis::mins(10);
/// How much older than the leader's a client's idea of log time may be.
pub const REQUEST_TIME_AGE_MAX: Millis = Millis::secs(30);
/// How long a request id that waited lives after its waiter or unclaimed grant is gone.
pub const REQUEST_LINGER: Millis = Millis::secs(60);
/// Unanswered outcome rows of one client library.
pub const OUTCOMES_PER_CLIENT_MAX: usize = 4_096;
/// Outcome rows in all: 64 bytes each.
pub const OUTCOMES_MAX: usize = if cfg!(test) { 5_000 } else { 1_000_000 };
/// Hold-back of timed commands after an election or a gap in quorum acknowledgement.
pub const GRACE: Millis = Millis::secs(5);
/// No timed command is held back longer than this past its deadline: graces must not stack for ever.
pub const GRACE_PAST_DEADLINE_MAX: Millis = Millis::secs(15);
/// An interrupted holder has at most this long to return its worker.
pub const INTERRUPTED_DEADLINE_MAX: Millis = Millis::secs(60);
/// The replacement of a run (by a new session) that counts as a failed attempt.
pub const REPLACEMENTS_MAX: u32 = 10;
/// Priority points that waiting adds: one per this long, up to the pool's cap.
pub const PRIORITY_RISE_EVERY: Millis = Millis::secs(30);
/// Share of a pool that idle checks may hold at once, in permille; at least one worker.
pub const IDLE_CHECK_PERMILLE_MAX: usize = 50;
/// Rows that one trim removes.
pub const TRIM_ROWS_MAX: usize = 1_024;
/// Rows that all trims of one entry remove: some milliseconds of apply, during which no call is answered.
pub const TRIM_ROWS_PER_ENTRY_MAX: usize = 8 * TRIM_ROWS_MAX;
// Retention of what belongs to the whole group is no setting. Trimming is a decision of apply, so every replica must
// trim alike: a value from a replica's own file would make their states differ. And it bounds memory (keys and hashes of
// these rows are kept there) and the time to load a state, which no pool's owner should be able to raise for all others.
// To keep events for longer, watch them: a watcher that resumes within the hour misses none. What belongs to a pool
// (Lost, Retired, held workers) has settings in the pool, which are in the log.
/// Age at which events are trimmed: an hour bridges any restart of a watcher.
pub const EVENTS_AGE_MAX: Millis = Millis::hours(1);
/// Events kept at most: memory keeps a sum per revision, the disk all of it.
pub const EVENTS_MAX: usize = 1_000_000;
/// Events above the bound before they are trimmed, so that one entry removes many.
pub const EVENTS_SLACK: usize = EVENTS_MAX / 100;
/// Age at which ended returns are trimmed: last night's can be looked at in the morning.
pub const RETURNS_AGE_MAX: Millis = Millis::hours(24);
/// Ended returns kept at most, with their runs and receipts; failed ones go last.
pub const RETURNS_MAX: usize = if cfg!(test) { 400 } else { 100_000 };
/// Jobs that did not succeed are kept longer than those that did, up to this many. Further ones go first, so that a flood of failures
/// leaves room for others.
pub const FAILED_JOBS_KEPT: usize = RETURNS_MAX / 2;
/// Ended returns above the bound before they are trimmed.
pub const RETURNS_SLACK: usize = RETURNS_MAX / 100;
/// Job keys of a pool that something counts against. Each took a worker that a job left dirty, so that many are an attack;
/// further keys are not counted until some are forgotten, and memory stays bounded.
pub const JOB_KEYS_PER_POOL_MAX: u64 = if cfg!(test) { 5 } else { 10_000 };
/// Revisions between digest marks.
pub const DIGEST_MARK_REVISIONS: u64 = 10_000;
/// Log time between digest marks.
pub const DIGEST_MARK_EVERY: Millis = Millis::mins(10);
/// Digest marks whose reports are kept.
pub const DIGEST_MARKS_MAX: usize = 16;
/// The token counter starts at `unix_ms * 2^20`: no restore or second bootstrap can draw an old token again.
pub const TOKENS_PER_MILLISECOND_BITS: u32 = 20;
/// The feature level of a new group. It never changes: the first entry of a log must give the same state in every release.
pub const FEATURE_LEVEL_FIRST: u32 = 1;
/// The highest feature level that this build knows.
pub const FEATURE_LEVEL: u32 = 4;
/// From this feature level on the voters of the newest membership compare their digests, below it those of the bootstrap
/// command: release 0.1.0 does not look at memberships.
pub const MEMBER_DIGESTS_LEVEL: u32 = 2;
/// From this feature level on operators' orders can name the lease that they mean: release 0.1.0 cannot read such a command.
pub const LEASE_ORDERS_LEVEL: u32 = 2;
/// From this feature level on there are accounts.
pub const ACCOUNTS_LEVEL: u32 = 2;
/// From this feature level on pools have caches and choose warm workers, and the jobs of accounts have a team.
pub const CACHES_LEVEL: u32 = 3;
/// From this feature level on pools have fresh roots.
pub const ROOTS_LEVEL: u32 = 3;
/// From this feature level on ended jobs are remembered, and jobs can be stopped and visited.
pub const JOBS_LEVEL: u32 = 3;
/// From this feature level on pools have `share_by`, `make_way` and limits, and what teams have had is counted.
pub const SHARING_LEVEL: u32 = 3;
/// The feature level that introduces the current failure policy: only outliers are quarantined, quarantine ends by itself, job keys
/// belong to a team, pool outages spend no retries, a lease can end as not started, and pools have
/// [`FailureOptions`](crate::failure_policy::FailureOptions).
pub const AVAILABILITY_LEVEL: u32 = 4;
/// The longest wait between retries of a worker whose failure is not held against it. This bounds how long a pool stays empty
/// after the cause of an outage is gone.
pub const OUTAGE_RETRY_INTERVAL: Millis = Millis::mins(1);
/// Limits of a pool: each grant and each end of a lease is counted in all that apply.
pub const LIMITS_PER_POOL_MAX: usize = 16;
/// Teams of a pool whose use is counted by name.
pub const TEAMS_PER_POOL_MAX: usize = 2_000;
/// How long a job waits before another is asked to make way for it: in a busy pool some job ends sooner, and no work is lost.
pub const MAKE_WAY_AFTER: Millis = Millis::secs(30);
/// Waiters for which one command asks jobs to make way.
pub const ASKERS_PER_COMMAND_MAX: u32 = 64;
/// Bytes of a label's key, with its prefix.
pub const LABEL_KEY_BYTES_MAX: usize = 317;
/// How long a visit lasts.
pub const VISIT: Millis = Millis::hours(1);
/// Visits that a worker remembers, ended ones included: they are one row, which is written with each.
pub const VISITS_PER_WORKER_MAX: usize = if cfg!(test) { 3 } else { 64 };
/// Workers of a pool that are checked again in the entry that changes its fresh root. Others get it with their next job.
pub const ROOT_RECHECKS_MAX: usize = 10_000;
/// Caches that a worker remembers: more than most disks hold.
pub const WARM_CACHES_MAX: usize = 4;
/// Free workers with its cache that an acquire tries its selector on.
pub const WARM_WORKERS_MAX: usize = 64;
/// Accounts of agents: one for each host, and for those that were there within [`AGENT_ACCOUNT_KEPT`].
pub const ACCOUNTS_MAX: usize = if cfg!(test) { 20 } else { 100_000 };
/// Room above that for all other accounts: hosts that join must not keep an operator from making one.
pub const ACCOUNTS_RESERVED: usize = 1_000;
/// Pools, or beginnings of their names, that one account may list.
pub const ACCOUNT_POOLS_MAX: usize = 64;
/// An agent's account outlives its last session and worker by this: a machine that was off for a while needs no new one.
pub const AGENT_ACCOUNT_KEPT: Millis = Millis::hours(30 * 24);
/// Waiters of a pool: a queue that long is an outage, and each costs memory on every replica.
pub const WAITERS_PER_POOL_MAX: u64 = 100_000;
/// Waiters and Retired rows of deleted pools that one entry ends: its work and its events stay bounded.
pub const POOL_ENDINGS_PER_ENTRY_MAX: usize = 1_024;
/// Bytes of a pool's or a worker's name.
pub const NAME_BYTES_MAX: usize = 63;
/// Bytes of any other id: jobs, agents, requests, holders.
pub const ID_BYTES_MAX: usize = 256;
/// Rows and events are trimmed this long after they may be, so that one entry removes many.
pub const TRIM_SLACK: Millis = Millis::secs(10);

// What a restored cluster begins with lies above everything that the cluster before can have handed out since the backup, by as
// much for each millisecond, and by a constant for clocks that differ. So it does when one backup is restored twice.
/// Tokens above the backup's, beside `2^20` for each millisecond ([`TOKENS_PER_MILLISECOND_BITS`]).
pub const RESTORED_TOKENS: u64 = 1 << 40;
/// Revisions above the backup's.
pub const RESTORED_REVISIONS: u64 = 1 << 32;
/// And for each millisecond since: more than any log grows by.
pub const REVISIONS_PER_MILLISECOND: u64 = 1 << 6;
/// Terms above the backup's, beside one for each millisecond.
pub const RESTORED_TERMS: u64 = 1 << 20;
/// Log time above the backup's, beside the time since: more than [`REQUEST_WINDOW_MAX`], so that every request from before is too
/// old and none is done twice.
pub const RESTORED_TIME: Millis = Millis::mins(15);
/// A lease from before a restore waits at least this long for the word of its worker's agent.
pub const INHERITED_LEASE_MIN: Millis = Millis::mins(10);
