//! The `remuda account` commands, which manage who may use the cluster.
//!
//! The CLI generates each access token itself and sends the cluster only the SHA-256 hash of its secret. The secret
//! therefore never appears in a log, and an interrupted command can be repeated.

mod invite;

use std::path::Path;
use std::time::{Duration, SystemTime};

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
use crate::invite::Credentials;
use crate::output::formatting::key_value_list;
use crate::output::streams::print_note;
use crate::output::{self, Format, terminal};
use crate::state::atomic_file;
use invite::InviteTemplate;

/// The default lifetime of an invite for hosts. It is short because a host that joins receives the secrets of jobs.
const JOIN_INVITE_LIFETIME: Duration = Duration::from_secs(24 * 3_600);

pub(crate) async fn run_account_command(context: &Context, command: AccountCommand) -> Result<(), Failure> {
    let format = context.output;
    match command {
        AccountCommand::Create(args) => run_create_command(context, args).await,
        AccountCommand::List => output::print(format, &context.client()?.list(ListAccountsRequest::default()).await?),
        AccountCommand::Whoami => output::print(format, &context.client()?.ask(WhoAmIRequest {}).await?),
        AccountCommand::Token => print_saved_token(context),
        AccountCommand::Remove(args) => {
            output::print(format, &remove_account(&context.client()?, args.name, args.stop).await?)
        }
    }
}

fn print_saved_token(context: &Context) -> Result<(), Failure> {
    let login =
        context.login()?.ok_or_else(|| Failure::usage("select a saved login with --cluster or REMUDA_CLUSTER"))?;
    let token = login.token();
    if context.output == Format::Table {
        return output::print_line(&token.text());
    }
    output::print_value(context.output, &json!({"name": token.account().as_str(), "token": token.text()}), None)
}

async fn remove_account(client: &Client, name: String, stop: bool) -> Result<RemoveAccountResponse, Failure> {
    // Accept the `accounts/` prefix, because listings, events and logs show names with it.
    let name = name.strip_prefix("accounts/").unwrap_or(&name).to_owned();
    let answered =
        client.ask_with(Patience::default().with_effect(), RemoveAccountRequest { name: name.clone() }).await?;
    crate::commands::jobs::stop_or_report_account_jobs(client, &name, stop).await?;
    Ok(answered.answer)
}

async fn run_create_command(context: &Context, args: AccountCreateArgs) -> Result<(), Failure> {
    let format = context.output;
    let (client, template) = if args.invite {
        let (client, template) = InviteTemplate::prepare(context, &args.advertise).await?;
        (client, Some(template))
    } else {
        (context.client()?, None)
    };
    let client = &client;
    let kind = if args.invite { "invite" } else { "token" };
    if args.team.is_some() {
        require_feature_level(client, "--team", CACHES_FEATURE_LEVEL).await?;
    }
    let default_lifetime = (args.invite && args.role == RoleArg::Join).then_some(JOIN_INVITE_LIFETIME);
    let lifetime = args.expires.or(default_lifetime).map(prost_types::Duration::try_from).transpose();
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
        create_with_secret_file(client, request, path, template.as_ref()).await?;
        let path = path.display().to_string();
        return if format == Format::Table {
            output::print_line(&key_value_list(vec![("account", name), (kind, path)]))
        } else {
            output::print_value(format, &json!({"name": name, format!("{kind}File"): path}), None)
        };
    }
    let token = AccessToken::new(name.as_str().into(), rand::random());
    create_account(client, request, &token).await?;
    let secret = format_secret(&token, template.as_ref());
    if format == Format::Table {
        if !args.invite {
            print_note("keep this access token: it cannot be shown again");
        } else if terminal::stdout_is_terminal() {
            print_note("keep this invite secret, because it contains the access token; it cannot be shown again");
        }
        return output::print_line(&secret);
    }
    output::print_value(format, &json!({"name": name, kind: secret}), None)
}

/// Returns the invite for a token, or the bare token if there is no `template`.
fn format_secret(token: &AccessToken, template: Option<&InviteTemplate>) -> String {
    template.map_or_else(|| token.text(), |template| template.encode(token))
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
    create_with_secret_file(client, request, path, None).await
}

/// Works like [`create_with_token_file`], but the file holds an invite if there is a `template`.
async fn create_with_secret_file(
    client: &Client,
    request: CreateAccountRequest,
    path: &Path,
    template: Option<&InviteTemplate>,
) -> Result<(), Failure> {
    let path = &atomic_file::resolve_target(path)?;
    let is_new = !path.exists();
    let token = if is_new {
        let token = AccessToken::new(request.name.as_str().into(), rand::random());
        write_secret(path, &format_secret(&token, template))?;
        token
    } else {
        let existing = files::read(path).ok().and_then(|text| match (template, Credentials::decode(&text)) {
            (None, _) => AccessToken::parse(&text).ok(),
            (Some(template), Ok(Credentials::Invite(invite))) if template.matches(&invite) => {
                Some(invite.token().clone())
            }
            (Some(_), _) => None,
        });
        let existing = existing.filter(|token| token.account().as_str() == request.name);
        existing.ok_or_else(|| Failure::usage(format!("{} already exists: choose another file", path.display())))?
    };
    // Creating the account again with the same token would bring a revoked or expired invite back to life.
    if !is_new && template.is_some() && !has_valid_account(client, &request.name).await? {
        return Err(Failure::usage(format!(
            "{} contains an invite that is no longer valid: delete it, or choose another file",
            path.display()
        )));
    }
    let created = create_account(client, request, &token).await;
    if is_new && created.as_ref().is_err_and(|error| error.outcome() == Outcome::Absent) {
        // The account was not created, so remove the useless token file.
        let _ = std::fs::remove_file(path);
    }
    Ok(created?)
}

/// Returns `true` if the account `name` exists and has not expired.
async fn has_valid_account(client: &Client, name: &str) -> Result<bool, Failure> {
    let accounts = client.list(ListAccountsRequest::default()).await?.accounts;
    let has_passed =
        |time: prost_types::Timestamp| SystemTime::try_from(time).is_ok_and(|time| time <= SystemTime::now());
    Ok(accounts.iter().any(|account| account.name == name && !account.expires_at.is_some_and(has_passed)))
}

fn write_secret(path: &Path, secret: &str) -> Result<(), Failure> {
    atomic_file::write(path, &format!("{secret}\n"), 0o600, Durability::Content)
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
        write_secret(&path, &AccessToken::new("ci".into(), [7; 32]).text()).expect("written");
        assert_eq!(fs::metadata(&path).expect("there").permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::read_to_string(notes).ok().as_deref(), Some("notes"));
    }
}
