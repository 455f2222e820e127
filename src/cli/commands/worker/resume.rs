//! The `remuda worker resume --free` command, which cleans free workers without orders again and revokes nothing.

use remuda_wire::reasons;
use remuda_wire::v1::ResumeWorkerRequest;
use remuda_wire::v1::worker::State;

use super::actions::{MAX_LISTED_NAMES, list_selected_workers, no_match_error, print_workers};
use super::user_at_host;
use crate::args::{Context, WorkerOperationArgs};
use crate::error::Failure;
use crate::output::formatting::{format_worker_state, join_names_with_limit, short_name};
use crate::output::streams::print_note;

/// Cleans the selected workers that are free and have no orders, and names the others.
pub(super) async fn resume_free_workers(context: &Context, args: &WorkerOperationArgs) -> Result<(), Failure> {
    let client = context.client()?;
    let workers = list_selected_workers(&client, args).await?;
    if workers.is_empty() {
        return Err(no_match_error(&client, args).await);
    }

    let mut resumed = Vec::new();
    let mut skipped = Vec::new();
    for worker in workers.into_iter().filter(|worker| worker.state() != State::Retired) {
        let name = short_name(&worker.name);
        if !matches!(worker.state(), State::Ready | State::Available) {
            skipped.push(format!("{name} ({})", format_worker_state(worker.state())));
            continue;
        }
        if worker.cordon.is_some() {
            skipped.push(format!("{name} (cordoned)"));
            continue;
        }

        // The etag keeps this call from revoking a declaration or an operator action that is newer than the list.
        let request = ResumeWorkerRequest {
            name: worker.name,
            etag: worker.etag,
            actor: args.actor.clone().unwrap_or_else(user_at_host),
            reason: args.reason.clone(),
            ..Default::default()
        };
        match client.write(request).await {
            Ok(response) => resumed.extend(response.worker),
            Err(error) if error.is(reasons::ETAG_MISMATCH.name) || error.is(reasons::WRONG_STATE.name) => {
                skipped.push(format!("{name} (changed meanwhile)"));
            }
            Err(error) => return Err(error.into()),
        }
    }

    if !skipped.is_empty() {
        let names = join_names_with_limit(skipped, MAX_LISTED_NAMES);
        print_note(format_args!("remuda: skipped the workers that are not free: {names}"));
    }
    print_workers(context.output, resumed)
}
