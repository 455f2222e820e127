//! Applies operator actions such as `cordon`, `drain` and `maintenance` to one worker, several workers or a whole host.
//!
//! # Invariants
//!
//! * Nothing is changed unless all the named workers exist.
//! * If the action is refused for one worker, it is still applied to the others.
//! * All workers of a host are cordoned before waiting for any of them, so that no job moves to a worker that is about
//!   to be drained too.

use std::collections::BTreeSet;
use std::time::Duration;

use remuda_client::{Client, Error};
use remuda_wire::v1::worker::State;
use remuda_wire::v1::{self, GetWorkerRequest, ListWorkersRequest, ListWorkersResponse, Then, Worker};

use crate::args::{Context, DrainArgs, AfterDrainArg, WorkerOperationArgs};
use crate::cells::{self, short_name};
use crate::failure::Failure;
use crate::output::{self, Format, Named};
use crate::tables::{Tabular, about};
use crate::terminal::{self, StatusLine};
use crate::workers::actor;
use crate::{names, streams};

/// The interval at which draining workers are polled.
const LOOK: Duration = Duration::from_millis(500);
/// The maximum number of jobs or hosts listed in one message.
const NAMED: usize = 8;

/// An operator action on a worker. `epoch` restricts the action to that lease, or is zero for any lease.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Order {
    Cordon,
    Uncordon,
    Resume,
    Release,
    Retire { now: bool, epoch: u64 },
    Maintenance { now: bool, hold: bool, epoch: u64 },
    Drain { deadline: Option<prost_types::Duration>, then: Then, epoch: u64 },
}

impl Order {
    /// Returns `true` if this action is applicable to a worker that was selected by host or labels instead of by name.
    fn concerns(self, worker: &Worker) -> bool {
        let is_pending = worker.cordon.as_ref().is_some_and(|cordon| !cordon.then.is_empty() && cordon.then != "READY");
        match (self, worker.state()) {
            (Self::Release, state) => state == State::Lost || worker.retired_reason == "LOST",
            (_, State::Retired) => false,
            (Self::Uncordon, _) => worker.cordon.is_some(),
            (Self::Resume, state) => state == State::Maintenance || is_pending,
            _ => true,
        }
    }

    fn epoch(self) -> u64 {
        match self {
            Self::Retire { epoch, .. } | Self::Maintenance { epoch, .. } | Self::Drain { epoch, .. } => epoch,
            Self::Cordon | Self::Uncordon | Self::Resume | Self::Release => 0,
        }
    }

    /// Sends this action to the cluster for one worker.
    async fn give(self, client: &Client, name: &str, args: &WorkerOperationArgs) -> Result<Answer, Error> {
        macro_rules! send {
            ($request:ident { $($field:ident $(: $value:expr)?),* }) => {{
                let (name, actor, reason) = (name.to_owned(), args.actor.clone().unwrap_or_else(actor), args.reason.clone());
                let answer = client.write(v1::$request { name, actor, reason, $($field $(: $value)?,)* ..Default::default() }).await?;
                Answer::new(answer.worker.clone(), answer)
            }};
        }
        Ok(match self {
            Self::Cordon => send!(CordonWorkerRequest {}),
            Self::Uncordon => send!(UncordonWorkerRequest {}),
            Self::Resume => send!(ResumeWorkerRequest {}),
            Self::Release => send!(ReleaseWorkerRequest {}),
            Self::Retire { now, epoch } => send!(RetireWorkerRequest { now, epoch }),
            Self::Maintenance { now, hold, epoch } => send!(SetMaintenanceRequest { now, hold, epoch }),
            Self::Drain { deadline, then, epoch } => send!(DrainWorkerRequest { deadline, then: then.into(), epoch }),
        })
    }
}

/// The cluster's response to an operator action.
struct Answer {
    worker: Worker,
    /// Prints the original response message in the given format.
    print: Box<dyn FnOnce(Format) -> Result<(), Failure>>,
}

impl Answer {
    fn new(worker: Option<Worker>, message: impl Named + Tabular + 'static) -> Self {
        Self { worker: worker.unwrap_or_default(), print: Box::new(move |format| output::print(format, &message)) }
    }
}

/// Applies an action to the selected workers and prints the result.
pub(crate) async fn order(context: &Context, args: &WorkerOperationArgs, order: Order) -> Result<(), Failure> {
    let client = context.client()?;
    let (answers, failure) = give_all(&client, args, order).await?;
    print(context.output, args, answers)?;
    failure.map_or(Ok(()), Err)
}

/// Runs `remuda worker drain`. With `--host` or `--selector`, waits until all selected workers are free.
pub(crate) async fn drain(context: &Context, args: DrainArgs) -> Result<(), Failure> {
    let deadline = args.deadline.map(prost_types::Duration::try_from).transpose();
    let deadline = deadline.map_err(|error| Failure::usage(format!("--deadline: {error}")))?;
    let (epoch, may_finish) = (args.lease.epoch.unwrap_or(0), deadline.is_none() && !args.now);
    let wanted = match args.then {
        AfterDrainArg::Ready if may_finish => Order::Cordon,
        AfterDrainArg::Maintenance if may_finish => Order::Maintenance { now: false, hold: false, epoch },
        AfterDrainArg::Retired if may_finish => Order::Retire { now: false, epoch },
        AfterDrainArg::Ready => Order::Drain { deadline, then: Then::Ready, epoch },
        AfterDrainArg::Maintenance => Order::Drain { deadline, then: Then::Maintenance, epoch },
        AfterDrainArg::Retired => Order::Drain { deadline, then: Then::Retired, epoch },
    };
    if args.no_wait || !args.operation.workers.is_empty() {
        return order(context, &args.operation, wanted).await;
    }
    let client = context.client()?;
    if let (answers, Some(failure)) = give_all(&client, &args.operation, wanted).await? {
        print(context.output, &args.operation, answers)?;
        return Err(failure);
    }
    let workers = wait_until_free(&client, &args.operation).await?;
    print_all(context.output, workers)
}

/// Applies an action to each selected worker. Returns the responses and the first failure, and prints any later
/// failures.
async fn give_all(
    client: &Client,
    args: &WorkerOperationArgs,
    order: Order,
) -> Result<(Vec<Answer>, Option<Failure>), Failure> {
    let names = meant(client, args, order).await?;
    let (mut answers, mut first) = (Vec::new(), None);
    for name in names {
        match order.give(client, &name, args).await {
            Ok(answer) => answers.push(answer),
            // The cluster is unreachable, so stop instead of timing out again for every remaining worker.
            Err(error) if !error.said_by_cluster() => return Ok((answers, Some(error.into()))),
            Err(error) if first.is_none() => first = Some(error.into()),
            Err(error) => streams::note(format_args!("error: {}", error.message())),
        }
    }
    Ok((answers, first))
}

/// Returns the full names of the workers that the action should be applied to.
async fn meant(client: &Client, args: &WorkerOperationArgs, order: Order) -> Result<BTreeSet<String>, Failure> {
    if order.epoch() != 0 && args.workers.len() != 1 {
        return Err(Failure::usage("--epoch identifies a single lease: name exactly one worker"));
    }
    if args.workers.is_empty() {
        let workers = selected(client, args).await?;
        if workers.is_empty() {
            return Err(none_selected(client, args).await);
        }
        return Ok(workers.into_iter().filter(|worker| order.concerns(worker)).map(|worker| worker.name).collect());
    }
    let mut names = BTreeSet::new();
    for name in &args.workers {
        let name = names::worker(client, name).await?.to_string();
        if args.workers.len() > 1 {
            client.ask(GetWorkerRequest { name: name.clone(), read: None }).await?;
        }
        names.insert(name);
    }
    Ok(names)
}

async fn selected(client: &Client, args: &WorkerOperationArgs) -> Result<Vec<Worker>, Failure> {
    let selector = names::selector(args.host.as_deref(), args.selector.as_deref().unwrap_or_default())?;
    if selector.trim().is_empty() {
        // An unset shell variable must not end up selecting all workers.
        return Err(Failure::usage("--selector is empty: name workers, a host, or labels"));
    }
    let parent = args.pool.as_deref().map(names::pool).unwrap_or_default();
    Ok(client.list(ListWorkersRequest { parent, selector, page_size: 1000, ..Default::default() }).await?.workers)
}

async fn none_selected(client: &Client, args: &WorkerOperationArgs) -> Failure {
    let Some(host) = args.host.as_ref().filter(|_| args.selector.is_none() && args.pool.is_none()) else {
        return Failure::NotFound("no worker matches; run `remuda worker list` to see their labels".to_owned());
    };
    let hosts = cells::join_limited(names::hosts(client).await.unwrap_or_default(), NAMED);
    let others =
        if hosts.is_empty() { "agents of earlier releases do not set this label".to_owned() } else { format!("known hosts: {hosts}") };
    Failure::NotFound(format!("no worker has the label host={host}; {others}"))
}

async fn wait_until_free(client: &Client, args: &WorkerOperationArgs) -> Result<Vec<Worker>, Failure> {
    let mut line = StatusLine::default();
    loop {
        let workers = selected(client, args).await?;
        let at_work = workers.iter().filter(|worker| matches!(worker.state(), State::Busy | State::Cleaning));
        let what = |worker: &Worker| match &worker.lease {
            Some(lease) => format!("{} on {}", lease.job_id, short_name(&worker.name)),
            None => format!("the cleaning of {}", short_name(&worker.name)),
        };
        match cells::join_limited(at_work.map(what), NAMED) {
            at_work if at_work.is_empty() => return Ok(workers),
            at_work => line.show(&format!("waiting for {at_work}")),
        }
        tokio::time::sleep(LOOK).await;
    }
}

/// Prints the results. Machine-readable output is the raw response if one worker was named, and a worker list
/// otherwise.
fn print(format: Format, args: &WorkerOperationArgs, mut answers: Vec<Answer>) -> Result<(), Failure> {
    if args.workers.len() == 1 && !output::is_short(format) {
        return answers.pop().map_or(Ok(()), |answer| (answer.print)(format));
    }
    print_all(format, answers.into_iter().map(|answer| answer.worker).collect())
}

fn print_all(format: Format, workers: Vec<Worker>) -> Result<(), Failure> {
    if !output::is_short(format) {
        return output::print(format, &ListWorkersResponse { workers, ..Default::default() });
    }
    output::line(&terminal::fitted(&workers.iter().map(standing).collect::<Vec<_>>().join("\n")))
}

/// Describes a worker's status after an operator action, in one line.
fn standing(worker: &Worker) -> String {
    let then = worker.cordon.as_ref().map(|cordon| match cordon.then.as_str() {
        "MAINTENANCE" | "HELD" => "goes to Maintenance",
        "RETIRED" => "is retired",
        _ => "is cordoned",
    });
    let standing = match (worker.state(), then) {
        (State::Busy, Some(then)) => format!("{then} after {}", about(worker)),
        (State::Busy, None) => format!("is in service, and has {}", about(worker)),
        (State::Cleaning, then) => format!("is being cleaned, and then {}", then.unwrap_or("offered again")),
        (State::Ready, Some(_)) => "is free, and cordoned".to_owned(),
        (State::Available | State::Ready, _) => "is offered again".to_owned(),
        (State::Maintenance, Some(_)) => "is in Maintenance, and cordoned".to_owned(),
        (State::Maintenance, None) => "is in Maintenance".to_owned(),
        (state, _) => format!("is {}", cells::state(state).to_lowercase()),
    };
    remuda_daemon::escape::line(&format!("{} {standing}.", short_name(&worker.name))).into_owned()
}
