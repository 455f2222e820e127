//! The reconciler, which computes the commands that are due at the state's log time so that the leader can propose
//! them.
//!
//! `due` reads the indexes and lists the commands. `apply` validates each again, so duplicates from two leaders are
//! harmless. `due` depends only on the state, not on a clock or on the caller. Commands about silent agents,
//! disconnected clients and digests are proposed by the server tasks that observe them.
//!
//! ```text
//!   Busy ──> EndLease    Cleaning ──> EndRun        Ready ──> Admit      Available ──> BeginIdleCheck
//!   Lost ──> GiveUp      Maintenance ──> Retry | GiveUp   Retired ──> Remove     waiter ──> Expire
//! ```
//!
//! # Invariants
//!
//! * Repeatedly applying the result eventually yields an empty list, because each command removes its own cause.
//! * The order is fixed, so every replica and test sees the same list: pending grants, deleted pools, admissions,
//!   deadlines by time, managed hosts, preemptions, retries for suspended probes and outages, and trims. If the list is
//!   truncated, trims are dropped first.

use crate::command::{Command, TrimTable};
use crate::id::{PoolId, WorkerId};
use crate::limits;
use crate::model::worker::WorkerState;
use crate::store::index::Timer;
use crate::store::state::State;
use crate::time::LogTime;

/// The most rows that the `Trim` commands from one call of [`due`] can delete. A later call handles any further rows.
const MAX_TRIMMED_ROWS: usize = limits::TRIM_ROWS_PER_ENTRY_MAX;

/// Returns up to [`DUE_MAX`](crate::limits::DUE_MAX) commands that are due at the state's log time. The cost is
/// proportional to the number of due commands.
pub fn due(state: &State) -> Vec<Command> {
    let mut commands = Vec::new();
    if state.group().diverged.is_some() {
        return commands;
    }

    for pool in &state.index.pending_grants {
        commands.push(Command::GrantOwed { pool: pool.clone() });
    }
    for pool in &state.index.closed {
        commands.push(Command::EmptyPool { pool: pool.clone() });
    }
    for worker in state.index.admissions.iter().take(limits::DUE_MAX) {
        let token = state.worker(worker).expect("the index lists only workers that exist").token;
        commands.push(Command::Admit { worker: worker.clone(), token });
    }

    if let Some(until) = state.group().due_until() {
        let mut workers = state.deadlines.sorted_deadlines().iter().take_while(|(at, _)| *at <= until).peekable();
        let mut timers = state.index.timers.iter().take_while(|(at, _)| *at <= until).peekable();
        for _ in 0..limits::DUE_MAX {
            let next = timers.peek().map_or(LogTime::MAX, |(at, _)| *at);
            if let Some((_, worker)) = workers.next_if(|(at, _)| *at <= next) {
                commands.push(deadline_command(state, worker));
                continue;
            }
            match timers.next() {
                Some((_, Timer::Waiter(waiter))) => commands.push(Command::ExpireWaiter { waiter: *waiter }),
                Some((_, Timer::Idle(pool))) => push_idle_checks(state, pool, until, &mut commands),
                None => break,
            }
        }

        let hosts = state.index.hosts.deadlines.iter().take_while(|(at, _)| *at <= until).take(limits::DUE_MAX);
        commands.extend(hosts.map(|(_, (pool, host))| Command::AdvanceHost { pool: pool.clone(), host: host.clone() }));
    }

    let preempting = state.index.shares.keys().filter(|pool| state.next_preemption(pool).is_some());
    commands.extend(preempting.map(|pool| Command::AskToMakeWay { pool: pool.clone() }));
    push_suspended_probe_retries(state, &mut commands);
    push_outage_retries(state, &mut commands);
    push_trim_commands(state, &mut commands);

    commands.truncate(limits::DUE_MAX);
    commands
}

/// Returns `true` if any deadline is pending, however distant. As long as one is, the leader must write `Tick` commands
/// to advance log time.
pub fn has_deadline(state: &State) -> bool {
    !state.index.timers.is_empty() || !state.deadlines.is_empty() || !state.index.hosts.deadlines.is_empty()
}

/// Returns the command for a worker whose deadline has passed.
fn deadline_command(state: &State, id: &WorkerId) -> Command {
    let row = state.worker(id).expect("the index lists only workers that exist");
    let worker = id.clone();
    let token = row.token;
    match &row.state {
        WorkerState::Cleaning(cleaning) => Command::EndRun { worker, run: cleaning.run },
        WorkerState::Busy(lease) => Command::EndLease { worker, epoch: lease.epoch },
        WorkerState::Maintenance(maintenance) if maintenance.lost_at.is_none() => {
            Command::RetryWorker { worker, token }
        }
        WorkerState::Maintenance(_) | WorkerState::Lost { .. } => Command::GiveUpWorker { worker, token },
        WorkerState::Retired { .. } => Command::RemoveWorker { worker, token },
        WorkerState::Ready { .. } | WorkerState::Available { .. } => {
            unreachable!("{id}: Ready and Available workers have no timer of their own")
        }
    }
}

/// Appends to `commands` a command to clean and check each of a pool's idle workers whose periodic check is due by
/// `until`. Stops at the number of such checks that the pool may run concurrently.
fn push_idle_checks(state: &State, pool: &PoolId, until: LogTime, commands: &mut Vec<Command>) {
    let index = state.index.pools.get(pool).expect("the index lists only pools that exist");
    let due_checks = index.idle.iter().take_while(|(at, _)| *at <= until);
    let room = usize::try_from(index.idle_check_capacity()).unwrap_or(limits::DUE_MAX).min(limits::DUE_MAX);
    for (_, worker) in due_checks.take(room) {
        let token = state.worker(worker).expect("the index lists only workers that exist").token;
        commands.push(Command::BeginIdleCheck { worker: worker.clone(), token });
    }
}

/// Adds an immediate retry for each worker that is in Maintenance only because of a suspended probe.
fn push_suspended_probe_retries(state: &State, commands: &mut Vec<Command>) {
    for (pool, probe) in &state.index.suspended {
        let workers = state.index.pools.get(pool).and_then(|index| index.failed_probes.get(probe));
        for worker in workers.into_iter().flatten().take(limits::DUE_MAX) {
            let token = state.worker(worker).expect("the index lists only workers that exist").token;
            commands.push(Command::RetryWorker { worker: worker.clone(), token });
        }
    }
}

/// Adds an immediate retry for each worker that began a long backoff, or ran out of retries, before its failure turned
/// out to be part of a pool-wide outage.
fn push_outage_retries(state: &State, commands: &mut Vec<Command>) {
    let workers = state.pool_checks.iter().filter_map(|(pool, _)| state.workers_to_retry_in_outage(pool)).flatten();
    for worker in workers.take(limits::DUE_MAX) {
        let token = state.worker(worker).expect("the index lists only workers that exist").token;
        commands.push(Command::RetryWorker { worker: worker.clone(), token });
    }
}

/// Adds `Trim` commands for the tables that exceed their retention limits by enough to be worth a log entry.
fn push_trim_commands(state: &State, commands: &mut Vec<Command>) {
    let now = state.log_time();
    let mut trim = |table, rows: usize| {
        let times = rows.min(MAX_TRIMMED_ROWS).div_ceil(limits::TRIM_ROWS_MAX);
        commands.extend(std::iter::repeat_n(Command::Trim { table }, times));
    };

    if state.cold.events_trim_due(now) {
        trim(TrimTable::Events, state.cold.events_to_trim(now, MAX_TRIMMED_ROWS));
    }
    if state.cold.returns_trim_due(now) {
        trim(TrimTable::Returns, state.cold.returns_to_trim(now, MAX_TRIMMED_ROWS));
    }
    if state.index.job_key_ends.first().is_some_and(|(at, _)| *at + limits::TRIM_SLACK < now) {
        trim(
            TrimTable::JobKeys,
            state.index.job_key_ends.iter().take_while(|(at, _)| *at < now).take(MAX_TRIMMED_ROWS).count(),
        );
    }

    let outcomes = state.outcomes.expiry_times();
    let clients = &state.index.client_ends;
    let late = |at: LogTime| at + limits::TRIM_SLACK < now;
    if outcomes.first().is_some_and(|(at, _)| late(*at)) || clients.first().is_some_and(|(at, _)| late(*at)) {
        let outcomes = outcomes.iter().take_while(|(at, _)| *at < now).take(MAX_TRIMMED_ROWS).count();
        let clients = clients.iter().take_while(|(at, _)| *at < now).take(MAX_TRIMMED_ROWS).count();
        trim(TrimTable::Outcomes, outcomes.max(clients));
    }
}
