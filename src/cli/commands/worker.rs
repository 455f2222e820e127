//! The `remuda worker` commands. Listing and inspecting are implemented here, and operator actions in `actions.rs`.

pub(crate) mod actions;
mod resume;
mod undo;

use remuda_client::Client;
use remuda_wire::v1::{self, worker::State};

use crate::args::{Context, MaintenanceArgs, RetireArgs, WorkerCommand, WorkerListArgs, WorkerStateArg};
use crate::commands::worker::actions::{WorkerAction, apply_action, drain};
use crate::error::Failure;
use crate::names;
use crate::output::{self, handover, roots, streams, tables};

pub(crate) async fn run_worker_command(context: &Context, command: WorkerCommand) -> Result<(), Failure> {
    let client = context.client()?;
    let format = context.output;

    match command {
        WorkerCommand::List(args) => {
            let listed = list_workers(&client, args).await?;
            output::print(format, &listed)?;
            if format == output::Format::Table
                && listed
                    .workers
                    .iter()
                    .any(|it| tables::delaying_handover(it).is_some_and(|it| it.leased_worker.is_empty()))
            {
                streams::print_note(format_args!("hint: {}", handover::describe_remedy("WORKER")));
            }
            Ok(())
        }
        WorkerCommand::Get(args) => {
            let worker = names::resolve_worker(&client, &args.worker).await?;
            let request = v1::GetWorkerRequest { name: worker.to_string(), read: None };
            let answer = client.request(request).await?;
            let root = match &answer.worker {
                Some(worker) if format == output::Format::Table => roots::describe_worker_root(&client, worker).await,
                _ => String::new(),
            };
            if root.is_empty() {
                output::print(format, &answer)
            } else {
                output::print_line(&tables::format_worker(answer.worker.as_ref(), root))
            }
        }
        WorkerCommand::History(args) => {
            let worker = names::resolve_worker(&client, &args.worker).await?;
            let request = v1::GetWorkerHistoryRequest { name: worker.to_string(), read: None };
            output::print(format, &client.request(request).await?)
        }
        WorkerCommand::Cordon(args) => apply_action(context, &args, WorkerAction::Cordon).await,
        WorkerCommand::Uncordon(args) => apply_action(context, &args, WorkerAction::Uncordon).await,
        WorkerCommand::Resume(args) if args.free => resume::resume_free_workers(context, &args.operation).await,
        WorkerCommand::Resume(args) => apply_action(context, &args.operation, WorkerAction::Resume).await,
        WorkerCommand::Release(args) => apply_action(context, &args, WorkerAction::Release).await,
        WorkerCommand::ConfirmStopped(args) => apply_action(context, &args, WorkerAction::ConfirmStopped).await,
        WorkerCommand::Retire(RetireArgs { operation, now, lease }) => {
            apply_action(context, &operation, WorkerAction::Retire { now, epoch: lease.epoch.unwrap_or(0) }).await
        }
        WorkerCommand::Maintenance(MaintenanceArgs { operation, now, hold, lease }) => {
            apply_action(context, &operation, WorkerAction::Maintenance { now, hold, epoch: lease.epoch.unwrap_or(0) })
                .await
        }
        WorkerCommand::Drain(args) => drain(context, args).await,
    }
}

async fn list_workers(client: &Client, args: WorkerListArgs) -> Result<v1::ListWorkersResponse, Failure> {
    let consistency = if args.stale { v1::Consistency::Stale } else { v1::Consistency::Linearizable };
    let request = v1::ListWorkersRequest {
        parent: args.pool.as_deref().map(names::full_pool_name).unwrap_or_default(),
        selector: names::build_selector(args.host.as_deref(), &args.selector)?,
        states: args.state.into_iter().map(|s| state_to_proto(s).into()).collect(),
        page_size: 1000,
        read: Some(v1::ReadOptions { consistency: consistency.into(), min_revision: 0 }),
        ..Default::default()
    };
    Ok(client.list(request).await?)
}

fn state_to_proto(state: WorkerStateArg) -> State {
    match state {
        WorkerStateArg::Cleaning => State::Cleaning,
        WorkerStateArg::Ready => State::Ready,
        WorkerStateArg::Available => State::Available,
        WorkerStateArg::Busy => State::Busy,
        WorkerStateArg::Maintenance => State::Maintenance,
        WorkerStateArg::Lost => State::Lost,
        WorkerStateArg::Retired => State::Retired,
    }
}

/// Returns `USER@HOST` for this process, truncated to the length that the API accepts.
pub(crate) fn user_at_host() -> String {
    const MAX_ACTOR_CHARS: usize = 64;
    let user = ["USER", "LOGNAME"].iter().find_map(|name| std::env::var(name).ok().filter(|v| !v.is_empty()));
    let user = user.unwrap_or_else(|| format!("uid-{}", rustix::process::getuid().as_raw()));
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    format!("{user}@{host}").chars().take(MAX_ACTOR_CHARS).collect()
}
