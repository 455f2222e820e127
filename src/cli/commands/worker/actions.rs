//! Applies operator actions such as `cordon`, `drain` and `maintenance` to one worker, several workers or a whole host.
//!
//! # Invariants
//!
//! * Nothing is changed unless all the named workers exist.
//! * If the action is refused for one worker, it is still applied to the others.
//! * All workers of a host are cordoned before waiting for any of them, so that no job moves to a worker that is about
//!   to be drained too.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use remuda_client::{Client, Error};
use remuda_wire::convert::obligation::source_for_selector;
use remuda_wire::reasons;
use remuda_wire::v1::obligation::Kind;
use remuda_wire::v1::worker::State;
use remuda_wire::v1::{self, GetWorkerRequest, ListWorkersRequest, ListWorkersResponse, Source, Then, Worker};

use super::undo::UndoReport;
use crate::args::{AfterDrainArg, Context, DrainArgs, WorkerOperationArgs};
use crate::commands::worker::user_at_host;
use crate::error::Failure;
use crate::names;
use crate::output::formatting::{self, short_name};
use crate::output::tables::{Tabular, summarize_worker_state};
use crate::output::terminal::{self, StatusLine};
use crate::output::{self, Format, NamedMessage};
use crate::output::{obligations, streams};

/// The interval at which draining workers are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The maximum number of jobs or hosts listed in one message.
pub(super) const MAX_LISTED_NAMES: usize = 8;

/// An operator action on a worker, such as a drain. A nonzero `epoch` restricts the action to the lease with that
/// fencing token.
#[derive(Debug, Clone, Copy)]
pub(crate) enum WorkerAction {
    Cordon,
    Uncordon,
    Resume,
    Release,
    ConfirmStopped,
    Retire { now: bool, epoch: u64 },
    Maintenance { now: bool, hold: bool, epoch: u64 },
    Drain { deadline: Option<prost_types::Duration>, then: Then, epoch: u64 },
}

impl WorkerAction {
    /// Returns `true` if this action may concern the worker, which was selected by its host or labels. The cluster
    /// decides what an undo removes, so this only spares it the requests that cannot remove anything.
    fn applies_to(self, worker: &Worker) -> bool {
        let has = |kinds: &[Kind]| worker.obligations.iter().any(|it| kinds.contains(&it.kind()));
        let has_order = has(&[Kind::Cordon, Kind::Drain, Kind::Maintenance, Kind::Hold])
            || (has(&[Kind::Retirement]) && !is_retired_for_good(worker));
        match (self, worker.state()) {
            (Self::ConfirmStopped, _) => worker.handover.is_some(),
            (Self::Release, state) => state == State::Lost || may_return(worker),
            (Self::Uncordon, _) => has_order,
            (Self::Resume, _) => {
                has_order || has(&[Kind::FailedCheck, Kind::Quarantine]) || is_free_and_lease_only(worker)
            }
            (_, State::Retired) => self.suspends_service() && may_return(worker),
            _ => true,
        }
    }

    fn is_undo(self) -> bool {
        matches!(self, Self::Uncordon | Self::Resume)
    }

    /// Returns `true` if this action takes a worker out of service without retiring it.
    fn suspends_service(self) -> bool {
        matches!(
            self,
            Self::Cordon | Self::Maintenance { .. } | Self::Drain { then: Then::Ready | Then::Maintenance, .. }
        )
    }

    fn epoch(self) -> u64 {
        match self {
            Self::Retire { epoch, .. } | Self::Maintenance { epoch, .. } | Self::Drain { epoch, .. } => epoch,
            Self::Cordon | Self::Uncordon | Self::Resume | Self::Release | Self::ConfirmStopped => 0,
        }
    }

    /// Sends this action to the cluster for one worker.
    async fn send(
        self,
        client: &Client,
        worker: &Worker,
        args: &WorkerOperationArgs,
        source: &Source,
    ) -> Result<ActionResponse, Error> {
        macro_rules! send {
            ($request:ident { $($field:ident $(: $value:expr)?),* } $(, $removed:ident)?) => {{
                let name = worker.name.clone();
                let actor = args.actor.clone().unwrap_or_else(user_at_host);
                let reason = args.reason.clone();
                let answer = client
                    .write(v1::$request { name, actor, reason, $($field $(: $value)?,)* ..Default::default() })
                    .await?;
                ActionResponse { $($removed: answer.$removed.clone(),)? ..ActionResponse::new(answer.worker.clone(), answer) }
            }};
        }

        let source = Some(source.clone());
        Ok(match self {
            Self::Cordon => send!(CordonWorkerRequest { source }),
            Self::Uncordon => send!(UncordonWorkerRequest { source }, removed),
            Self::Resume => send!(ResumeWorkerRequest { source }, removed),
            Self::Release => send!(ReleaseWorkerRequest {}),
            Self::ConfirmStopped => {
                // The deadline keeps the call from ending a wait that began after the workers were listed.
                let deadline_ms = worker.handover.as_ref().map_or(0, |handover| handover.deadline_ms);
                send!(ConfirmHolderStoppedRequest { deadline_ms })
            }
            Self::Retire { now, epoch } => send!(RetireWorkerRequest { now, epoch, source }),
            Self::Maintenance { now, hold, epoch } => send!(SetMaintenanceRequest { now, hold, epoch, source }),
            Self::Drain { deadline, then, epoch } => {
                send!(DrainWorkerRequest { deadline, then: then.into(), epoch, source })
            }
        })
    }
}

/// Returns `true` if the worker is retired only until its agent registers it again.
fn may_return(worker: &Worker) -> bool {
    ["LOST", "DEPARTED"].contains(&&*worker.retired_reason)
}

pub(super) fn is_retired_for_good(worker: &Worker) -> bool {
    worker.state() == State::Retired && !may_return(worker)
}

fn is_free_and_lease_only(worker: &Worker) -> bool {
    matches!(worker.state(), State::Available | State::Ready)
        && worker.missing_capabilities.iter().any(|name| name == remuda_wire::convert::agent::COMMANDS_CAPABILITY)
}

/// The cluster's response to an operator action.
struct ActionResponse {
    worker: Worker,
    /// The obligations that the action has removed.
    removed: Vec<v1::Obligation>,
    /// Prints the original response message in the given format.
    print: Box<dyn FnOnce(Format) -> Result<(), Failure>>,
}

impl ActionResponse {
    fn new(worker: Option<Worker>, message: impl NamedMessage + Tabular + 'static) -> Self {
        let print = Box::new(move |format| output::print(format, &message));
        Self { worker: worker.unwrap_or_default(), removed: Vec::new(), print }
    }
}

/// The workers that the user has named or selected.
struct Targets {
    /// The way in which they were chosen.
    source: Source,
    /// The workers that get the action, by their full names. Those that the user named have only the `name` field.
    workers: BTreeMap<String, Worker>,
    /// The selected workers to which the action does not apply.
    skipped: Vec<Worker>,
}

/// Applies an action to the selected workers and prints the result.
pub(crate) async fn apply_action(
    context: &Context,
    args: &WorkerOperationArgs,
    action: WorkerAction,
) -> Result<(), Failure> {
    let client = context.client()?;
    let (responses, failure) = send_action_to_workers(&client, args, action).await?;
    if matches!(action, WorkerAction::ConfirmStopped) && responses.is_empty() && failure.is_none() {
        streams::print_note("remuda: none of these workers waits for a former holder");
    }
    print_responses(context.output, args, responses)?;
    failure.map_or(Ok(()), Err)
}

/// Runs `remuda worker drain`. With `--host` or `--selector`, waits until all selected workers are free.
pub(crate) async fn drain(context: &Context, args: DrainArgs) -> Result<(), Failure> {
    let deadline = args.deadline.map(prost_types::Duration::try_from).transpose();
    let deadline = deadline.map_err(|error| Failure::usage(format!("--deadline: {error}")))?;
    let epoch = args.lease.epoch.unwrap_or(0);
    let may_finish = deadline.is_none() && !args.now;
    let wanted = match args.then {
        AfterDrainArg::Ready if may_finish => WorkerAction::Cordon,
        AfterDrainArg::Maintenance if may_finish => WorkerAction::Maintenance { now: false, hold: false, epoch },
        AfterDrainArg::Retired if may_finish => WorkerAction::Retire { now: false, epoch },
        AfterDrainArg::Ready => WorkerAction::Drain { deadline, then: Then::Ready, epoch },
        AfterDrainArg::Maintenance => WorkerAction::Drain { deadline, then: Then::Maintenance, epoch },
        AfterDrainArg::Retired => WorkerAction::Drain { deadline, then: Then::Retired, epoch },
    };

    let client = context.client()?;
    let (responses, failure) = send_action_to_workers(&client, &args.operation, wanted).await?;
    responses.iter().for_each(|response| report_stricter_orders(&response.worker, args.then, may_finish));
    if args.no_wait || !args.operation.workers.is_empty() || failure.is_some() {
        print_responses(context.output, &args.operation, responses)?;
        return failure.map_or(Ok(()), Err);
    }

    let drained = responses.iter().map(|response| response.worker.name.as_str()).collect();
    let workers = wait_until_workers_free(&client, &args.operation, &drained).await?;
    let is_dirty = |worker: &&Worker| !worker.uncleaned_job_id.is_empty();
    let describe = |worker: &Worker| format!("{} (job {})", short_name(&worker.name), worker.uncleaned_job_id);
    let dirty = formatting::join_names_with_limit(workers.iter().filter(is_dirty).map(describe), MAX_LISTED_NAMES);
    print_workers(context.output, workers)?;
    if dirty.is_empty() {
        return Ok(());
    }

    // Any other worker is still cleaned before its next lease.
    let message = format!("these workers have not passed a cleaning since their last job: {dirty}");
    if matches!(args.then, AfterDrainArg::Retired) {
        return Err(Failure::Unhealthy(message));
    }
    streams::print_note(format_args!("warning: {message}"));
    Ok(())
}

/// Applies an action to each selected worker. Returns the responses and the first failure, and prints any later
/// failures.
async fn send_action_to_workers(
    client: &Client,
    args: &WorkerOperationArgs,
    action: WorkerAction,
) -> Result<(Vec<ActionResponse>, Option<Failure>), Failure> {
    let Targets { source, mut workers, skipped } = resolve_target_workers(client, args, action).await?;
    let is_refused = |result: &Result<_, Error>| result.as_ref().is_err_and(|it| it.is(reasons::WRONG_STATE.name));
    let mut responses = Vec::new();
    let mut first_failure = None;
    let mut report = UndoReport::default();
    let mut known: BTreeSet<_> = workers.keys().cloned().collect();
    let mut may_have_missed_workers = args.workers.is_empty() && action.suspends_service();
    loop {
        // A worker that has joined a host before its first worker got the order has not inherited it.
        if workers.is_empty() && std::mem::take(&mut may_have_missed_workers) {
            let selected = list_selected_workers(client, args).await?.into_iter();
            let joined = selected.filter(|worker| action.applies_to(worker) && known.insert(worker.name.clone()));
            workers.extend(joined.map(|worker| (worker.name.clone(), worker)));
        }
        let Some((_, worker)) = &workers.pop_first() else { break };

        let name = short_name(&worker.name);
        let result = action.send(client, worker, args, &source).await;
        if is_refused(&result) && worker.state() == State::Retired && !matches!(action, WorkerAction::Release) {
            let why = if may_return(worker) {
                "its agent is gone; repeat the command if the agent returns"
            } else {
                "it is retired"
            };
            streams::print_note(format_args!("warning: skipped {name}, because {why}"));
            continue;
        }

        match result {
            Ok(response) => {
                if matches!(action, WorkerAction::Cordon | WorkerAction::Drain { .. }) {
                    report_replaced_reason(worker, &response.worker);
                }
                responses.push(response);
            }
            Err(error) if error.is(reasons::OTHERS_ORDERS.name) => {
                let current = client.request(GetWorkerRequest { name: worker.name.clone(), read: None }).await?;
                report.add_refused(&current.worker.unwrap_or_default(), error);
            }
            // The cluster is unreachable, so stop instead of timing out again for every remaining worker.
            Err(error) if !error.is_from_cluster() => {
                first_failure = Some(error.into());
                break;
            }
            Err(error) if first_failure.is_none() => first_failure = Some(error.into()),
            Err(error) => streams::print_note(format_args!("error: {}", error.message())),
        }
    }

    if action.is_undo() {
        responses.iter().for_each(|response| report.add(&response.worker, &response.removed));
        skipped.iter().for_each(|worker| report.add(worker, &[]));
        first_failure = first_failure.or(report.finish());
    }
    Ok((responses, first_failure))
}

/// Warns if an action on a selection of workers has replaced the reason for this worker's cordon. That happens only
/// when an operator repeats their own order.
fn report_replaced_reason(before: &Worker, after: &Worker) {
    let Some((old, new)) = before.cordon.as_ref().zip(after.cordon.as_ref()) else { return };
    let is_kept = old.reason == new.reason || after.obligations.iter().any(|it| it.reason == old.reason);
    if !old.reason.is_empty() && !is_kept {
        let name = short_name(&before.name);
        let reason = remuda_daemon::escape::line(&old.reason);
        streams::print_note(format_args!("warning: {name} was already out of service for another reason: {reason}"));
    }
}

/// Warns if another order ends the worker's lease before the drain that it has just got, or retires it afterward.
/// `may_finish` is `true` if that drain has no deadline.
fn report_stricter_orders(worker: &Worker, then: AfterDrainArg, may_finish: bool) {
    let drains = worker.obligations.iter().filter(|order| order.kind() == Kind::Drain);
    let last_deadline = drains.map(|drain| drain.deadline_ms).next_back().unwrap_or_default();
    let own_deadline = if may_finish { u64::MAX } else { last_deadline };
    let is_stricter = |order: &&v1::Obligation| match order.kind() {
        Kind::Drain => (1..own_deadline).contains(&order.deadline_ms),
        Kind::Retirement => !matches!(then, AfterDrainArg::Retired),
        _ => false,
    };

    for order in worker.obligations.iter().filter(is_stricter) {
        let order = obligations::describe_with_deadline(order);
        let warning = format!("warning: {} has a stricter order: {order}", short_name(&worker.name));
        streams::print_note(remuda_daemon::escape::line(&warning));
    }
}

/// Finds the workers to apply the action to.
async fn resolve_target_workers(
    client: &Client,
    args: &WorkerOperationArgs,
    action: WorkerAction,
) -> Result<Targets, Failure> {
    if action.epoch() != 0 && args.workers.len() != 1 {
        return Err(Failure::usage("--epoch identifies a single lease: name exactly one worker"));
    }

    if args.workers.is_empty() {
        let workers = list_selected_workers(client, args).await?;
        if workers.is_empty() {
            return Err(no_match_error(client, args).await);
        }

        let source = selection_source(args)?;
        let (targets, skipped): (Vec<_>, Vec<_>) = workers.into_iter().partition(|worker| action.applies_to(worker));
        if targets.is_empty() && skipped.iter().all(|worker| worker.state() == State::Retired) {
            let names = skipped.iter().map(|worker| short_name(&worker.name).to_owned());
            let names = formatting::join_names_with_limit(names, MAX_LISTED_NAMES);
            let hint = match action {
                WorkerAction::Retire { .. } => "",
                _ => " Some actions apply to a retired worker only if you name it.",
            };
            streams::print_note(format_args!(
                "warning: nothing was changed, because all selected workers are retired: {names}.{hint}"
            ));
        }
        let workers = targets.into_iter().map(|worker| (worker.name.clone(), worker)).collect();
        return Ok(Targets { source, workers, skipped });
    }

    let mut targets = BTreeMap::new();
    for name in &args.workers {
        let name = names::resolve_worker(client, name).await?.to_string();
        // Check that every worker exists first, so that a typo does not leave the action half applied.
        if args.workers.len() > 1 {
            client.request(GetWorkerRequest { name: name.clone(), read: None }).await?;
        }
        targets.insert(name.clone(), Worker { name, ..Default::default() });
    }
    let source = Source { kind: v1::source::Kind::Worker.into(), ..Source::default() };
    Ok(Targets { source, workers: targets, skipped: Vec::new() })
}

/// Returns the source of an action with `--host` or `--selector`.
fn selection_source(args: &WorkerOperationArgs) -> Result<Source, Failure> {
    let selector = names::build_selector(args.host.as_deref(), args.selector.as_deref().unwrap_or_default())?;
    let selector =
        remuda_wire::selector::parse(&selector).map_err(|error| Failure::usage(format!("--selector: {error}")))?;
    let pool = args.pool.as_deref().unwrap_or_default();
    Ok(Source { pool: pool.strip_prefix("pools/").unwrap_or(pool).to_owned(), ..source_for_selector(&selector) })
}

pub(super) async fn list_selected_workers(client: &Client, args: &WorkerOperationArgs) -> Result<Vec<Worker>, Failure> {
    let selector = names::build_selector(args.host.as_deref(), args.selector.as_deref().unwrap_or_default())?;
    let is_whole_pool = args.pool.is_some() && args.host.is_none() && args.selector.is_none();
    if selector.trim().is_empty() && !is_whole_pool {
        // An unset shell variable must not end up selecting all workers.
        return Err(Failure::usage("--selector is empty: name workers, a host, or labels"));
    }
    let parent = args.pool.as_deref().map(names::full_pool_name).unwrap_or_default();
    Ok(client.list(ListWorkersRequest { parent, selector, page_size: 1000, ..Default::default() }).await?.workers)
}

pub(super) async fn no_match_error(client: &Client, args: &WorkerOperationArgs) -> Failure {
    let Some(host) = args.host.as_ref().filter(|_| args.selector.is_none() && args.pool.is_none()) else {
        return Failure::NotFound("no worker matches; run `remuda worker list` to see their labels".to_owned());
    };
    let hosts =
        formatting::join_names_with_limit(names::list_hosts(client).await.unwrap_or_default(), MAX_LISTED_NAMES);
    let others = if hosts.is_empty() { "no host is known".to_owned() } else { format!("known hosts: {hosts}") };
    Failure::NotFound(format!("no worker has the label host={host}; {others}"))
}

/// Waits until no selected worker is in use. Fails if one of the `drained` workers is put back into service meanwhile.
async fn wait_until_workers_free(
    client: &Client,
    args: &WorkerOperationArgs,
    drained: &BTreeSet<&str>,
) -> Result<Vec<Worker>, Failure> {
    let mut line = StatusLine::default();
    loop {
        let workers = list_selected_workers(client, args).await?;
        let is_back = |worker: &&Worker| {
            let is_in_service = matches!(worker.state(), State::Available | State::Ready | State::Busy);
            is_in_service && worker.cordon.is_none() && drained.contains(worker.name.as_str())
        };
        let back = workers.iter().filter(is_back).map(|worker| short_name(&worker.name));
        let back = formatting::join_names_with_limit(back, MAX_LISTED_NAMES);
        if !back.is_empty() {
            return Err(Failure::other(format!("somebody has undone the drain, so these workers take jobs: {back}")));
        }

        // A former holder may still be working even if the worker is Lost, Retired or in Maintenance.
        let is_in_use =
            |worker: &&Worker| matches!(worker.state(), State::Busy | State::Cleaning) || worker.handover.is_some();
        let in_use = workers.iter().filter(is_in_use);
        let describe = |worker: &Worker| match &worker.lease {
            Some(lease) => format!("{} on {}", lease.job_id, short_name(&worker.name)),
            None if worker.handover.is_some() => format!("the former holder of {}", short_name(&worker.name)),
            None => format!("the cleaning of {}", short_name(&worker.name)),
        };
        match formatting::join_names_with_limit(in_use.map(describe), MAX_LISTED_NAMES) {
            in_use if in_use.is_empty() => return Ok(workers),
            in_use => line.show(&format!("waiting for {in_use}")),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Prints the results. Machine-readable output is the raw response if one worker was named, and a worker list
/// otherwise.
fn print_responses(
    format: Format,
    args: &WorkerOperationArgs,
    mut responses: Vec<ActionResponse>,
) -> Result<(), Failure> {
    if args.workers.len() == 1 && !output::is_interactive(format) {
        return responses.pop().map_or(Ok(()), |answer| (answer.print)(format));
    }
    print_workers(format, responses.into_iter().map(|answer| answer.worker).collect())
}

pub(super) fn print_workers(format: Format, workers: Vec<Worker>) -> Result<(), Failure> {
    if !output::is_interactive(format) {
        let is_dirty = |worker: &&Worker| worker.state() == State::Retired && !worker.uncleaned_job_id.is_empty();
        if format == Format::Table {
            output::print_problems(workers.iter().filter(is_dirty).map(describe_status));
        }
        return output::print(format, &ListWorkersResponse { workers, ..Default::default() });
    }
    output::print_line(&terminal::fit_to_terminal_width(
        &workers.iter().map(describe_status).collect::<Vec<_>>().join("\n"),
    ))
}

/// Describes a worker's status after an operator action, in one line.
fn describe_status(worker: &Worker) -> String {
    let then = worker.cordon.as_ref().map(|cordon| match cordon.then.as_str() {
        "MAINTENANCE" | "HELD" => "goes to Maintenance",
        "RETIRED" => "is retired",
        _ => "is cordoned",
    });
    let describe_status = match (worker.state(), then) {
        (State::Busy, Some(then)) => format!("{then} after {}", summarize_worker_state(worker)),
        (State::Busy, None) => format!("is in service, and has {}", summarize_worker_state(worker)),
        (State::Cleaning, _) if worker.handover.is_some() => summarize_worker_state(worker),
        (State::Cleaning, then) => format!("is being cleaned, and then {}", then.unwrap_or("offered again")),
        (State::Ready, Some(_)) => "is free, and cordoned".to_owned(),
        (State::Available | State::Ready, _) => "is offered again".to_owned(),
        (State::Maintenance, Some(_)) => "is in Maintenance, and cordoned".to_owned(),
        (State::Maintenance, None) => "is in Maintenance".to_owned(),
        (State::Retired, _) if !worker.uncleaned_job_id.is_empty() => {
            format!("is retired, and has not passed a cleaning since job {}", worker.uncleaned_job_id)
        }
        (State::Retired, Some(_)) if may_return(worker) => "is retired, and stays cordoned if it returns".to_owned(),
        (state, _) => format!("is {}", formatting::format_worker_state(state).to_lowercase()),
    };
    remuda_daemon::escape::line(&format!("{} {describe_status}.", short_name(&worker.name))).into_owned()
}
