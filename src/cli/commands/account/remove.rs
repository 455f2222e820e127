//! The `remuda account remove` command.

use remuda_client::{CallOptions, Client};
use remuda_wire::v1::{RemoveAccountRequest, RemoveAccountResponse};

use crate::args::AccountRemoveArgs;
use crate::error::Failure;
use crate::output::streams::print_note;

pub(super) async fn remove_account(client: &Client, args: AccountRemoveArgs) -> Result<RemoveAccountResponse, Failure> {
    // Accept the `accounts/` prefix, because listings, events and logs show names with it.
    let name = args.name.strip_prefix("accounts/").unwrap_or(&args.name);
    let request = RemoveAccountRequest { name: name.to_owned(), stop_jobs: args.stop, keep_jobs: args.keep_jobs };
    let removed = client.request_with(CallOptions::default().with_effect(), request).await?.answer;

    let jobs = |count: u64| if count == 1 { "1 job".to_owned() } else { format!("{count} jobs") };
    match removed.jobs {
        Some(count @ 1..) if args.stop => print_note(format_args!("remuda: stopped {}", jobs(count))),
        Some(count @ 1..) => print_note(format_args!("remuda: kept {}; --stop still works for this name", jobs(count))),
        None if args.stop => {
            return Err(Failure::other(format!(
                "account {name} was removed, but the replica's release is too old to stop its jobs: find them with \
                 `remuda jobs`, and use `remuda stop`"
            )));
        }
        Some(0) | None => {}
    }
    Ok(removed)
}
