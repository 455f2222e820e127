//! The `remuda account` commands, which manage who may use the cluster.
//!
//! The CLI generates each access token itself and sends the cluster only the SHA-256 hash of its secret. The secret
//! therefore never appears in a log, and an interrupted command can be repeated.

use std::path::Path;

use remuda_client::{AccessToken, Client, Outcome, Patience};
use remuda_daemon::atomic_file::Durability;
use remuda_daemon::files;
use remuda_wire::v1::{
    CreateAccountRequest, ListAccountsRequest, RemoveAccountRequest, RemoveAccountResponse, Role, WhoAmIRequest,
};
use serde_json::json;

use crate::args::{AccountCommand, AccountCreateArgs, Context, RoleArg};
use crate::commands::cluster::{CACHES_FEATURE_LEVEL, require_feature_level};
use crate::error::Failure;
use crate::output::formatting::key_value_list;
use crate::output::streams::print_note;
use crate::output::{self, Format};
use crate::state::atomic_file;

pub(crate) async fn run_account_command(context: &Context, command: AccountCommand) -> Result<(), Failure> {
    let client = context.client()?;
    let format = context.output;
    match command {
        AccountCommand::Create(args) => run_create_command(&client, format, args).await,
        AccountCommand::List => output::print(format, &client.list(ListAccountsRequest::default()).await?),
        AccountCommand::Whoami => output::print(format, &client.ask(WhoAmIRequest {}).await?),
        AccountCommand::Remove(args) => output::print(format, &remove_account(&client, args.name, args.stop).await?),
    }
}

async fn remove_account(client: &Client, name: String, stop: bool) -> Result<RemoveAccountResponse, Failure> {
    // Accept the `accounts/` prefix, because listings, events and logs show names with it.
    let name = name.strip_prefix("accounts/").unwrap_or(&name).to_owned();
    let answered =
        client.ask_with(Patience::default().with_effect(), RemoveAccountRequest { name: name.clone() }).await?;
    crate::commands::jobs::stop_or_report_account_jobs(client, &name, stop).await?;
    Ok(answered.answer)
}

async fn run_create_command(client: &Client, format: Format, args: AccountCreateArgs) -> Result<(), Failure> {
    if args.team.is_some() {
        require_feature_level(client, "--team", CACHES_FEATURE_LEVEL).await?;
    }
    let lifetime = args.expires.map(prost_types::Duration::try_from).transpose();
    let request = CreateAccountRequest {
        name: args.name,
        role: role_to_proto(args.role).into(),
        // Allow a space after each comma.
        pools: args.pools.iter().map(|pool| pool.trim().to_owned()).collect(),
        lifetime: lifetime.map_err(|error| Failure::usage(format!("--expires: {error}")))?,
        uses: args.uses,
        team: args.team.unwrap_or_default(),
        ..Default::default()
    };
    let name = request.name.clone();
    // `--out -` means standard output, which is also the default.
    if let Some(path) = args.out.as_deref().filter(|path| !files::is_stream(path)) {
        create_with_token_file(client, request, path).await?;
        let path = path.display().to_string();
        return if format == Format::Table {
            output::print_line(&key_value_list(vec![("account", name), ("token", path)]))
        } else {
            output::print_value(format, &json!({"name": name, "tokenFile": path}), None)
        };
    }
    let token = AccessToken::new(name.as_str().into(), rand::random());
    create_account(client, request, &token).await?;
    if format == Format::Table {
        print_note("keep this access token: it cannot be shown again");
        return output::print_line(&token.text());
    }
    output::print_value(format, &json!({"name": name, "token": token.text()}), None)
}

fn role_to_proto(role: RoleArg) -> Role {
    match role {
        RoleArg::Viewer => Role::Viewer,
        RoleArg::Client => Role::Client,
        RoleArg::Operator => Role::Operator,
        RoleArg::Admin => Role::Admin,
        RoleArg::Join => Role::Join,
    }
}

async fn create_account(
    client: &Client,
    request: CreateAccountRequest,
    token: &AccessToken,
) -> Result<(), remuda_client::Error> {
    let request = CreateAccountRequest { secret_sha256: token.hash().0.to_vec(), ..request };
    client.ask_with(Patience::default().with_effect(), request).await.map(drop)
}

/// Creates an account and stores its access token in the file at `path`.
///
/// If the file already contains a token for that account, the token is reused, so the command can be repeated.
pub(crate) async fn create_with_token_file(
    client: &Client,
    request: CreateAccountRequest,
    path: &Path,
) -> Result<(), Failure> {
    let path = &atomic_file::resolve_target(path)?;
    let is_new = !path.exists();
    let token = if is_new {
        let token = AccessToken::new(request.name.as_str().into(), rand::random());
        write_token(path, &token)?;
        token
    } else {
        let existing = files::read(path).ok().and_then(|text| AccessToken::parse(&text).ok());
        let existing = existing.filter(|token| token.account().as_str() == request.name);
        existing.ok_or_else(|| Failure::usage(format!("{} already exists: choose another file", path.display())))?
    };
    let created = create_account(client, request, &token).await;
    if is_new && created.as_ref().is_err_and(|error| error.outcome() == Outcome::Absent) {
        // The account was not created, so remove the useless token file.
        let _ = std::fs::remove_file(path);
    }
    Ok(created?)
}

fn write_token(path: &Path, token: &AccessToken) -> Result<(), Failure> {
    atomic_file::write(path, &format!("{}\n", token.text()), 0o600, Durability::Content)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn token_file_is_private_and_leaves_other_files_alone() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("ci.token");
        let notes = directory.path().join("ci.new");
        fs::write(&notes, "notes").expect("written");
        write_token(&path, &AccessToken::new("ci".into(), [7; 32])).expect("written");
        assert_eq!(fs::metadata(&path).expect("there").permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::read_to_string(notes).ok().as_deref(), Some("notes"));
    }
}
