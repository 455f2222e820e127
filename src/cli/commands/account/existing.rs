//! Handles `--if-missing` and `--replace`, which say what `remuda account create` does if the account exists.

use std::path::Path;

use remuda_client::{CallOptions, Client};
use remuda_wire::v1::{CreateAccountRequest, RemoveAccountRequest, Role};
use serde_json::json;

use super::invite::InviteTemplate;
use super::secret_file::{find_account, first_difference, is_used_up, read_token};
use crate::error::Failure;
use crate::output::streams::print_note;
use crate::output::{self, Format};

/// Handles `--if-missing` for an account that exists, by telling the user so. Fails if the account has expired, has no
/// uses left, or differs from the request.
pub(super) async fn keep(client: &Client, request: &CreateAccountRequest, format: Format) -> Result<(), Failure> {
    let name = &request.name;
    let account = find_account(client, name).await?;
    let account = account.ok_or_else(|| Failure::other(format!("account {name} was just removed: try again")))?;

    let refuse = |problem: &str| {
        Failure::usage(format!(
            "account {name} already exists, but {problem}: run `remuda account remove {name}` first"
        ))
    };
    if is_used_up(&account) {
        return Err(refuse("has expired or has no uses left"));
    }
    if let Some(flag) = first_difference(&account, request, std::time::SystemTime::now()) {
        return Err(refuse(&format!("with another value of {flag}")));
    }

    print_note(format_args!("account {name} already exists, and its access token cannot be shown again"));
    if format == Format::Table {
        return Ok(());
    }
    output::print_value(format, &json!({"name": name, "existed": true}), None)
}

/// Removes the account `name`, if it exists, and the file with its old token, so that it can be created again. Fails
/// unless the account has the role `join`, because running programs may depend on any other account.
pub(super) async fn remove_join_account(client: &Client, name: &str, file: Option<&Path>) -> Result<(), Failure> {
    if let Some(account) = find_account(client, name).await? {
        if account.role() != Role::Join {
            return Err(Failure::usage(format!("account {name} does not have the role join, so it is not replaced")));
        }
        let request = RemoveAccountRequest { name: name.to_owned(), ..Default::default() };
        client.request_with(CallOptions::default().with_effect(), request).await?;
        print_note(format_args!("revoked the previous token of account {name}; hosts that have joined keep working"));
    }

    let Some(path) = file.filter(|path| path.exists()) else { return Ok(()) };
    std::fs::remove_file(crate::state::atomic_file::resolve_target(path)?)
        .map_err(|error| Failure::File(format!("cannot replace {}: {error}", path.display())))
}

/// Returns `true` if the file at `path` holds a token for the account `name`, but that account was removed, has expired
/// or has no uses left.
pub(super) async fn has_outdated_token(
    client: &Client,
    name: &str,
    path: &Path,
    template: Option<&InviteTemplate>,
) -> Result<bool, Failure> {
    let has_token = read_token(path, template).is_some_and(|token| token.account().as_str() == name);
    Ok(has_token && find_account(client, name).await?.is_none_or(|account| is_used_up(&account)))
}
