//! The `remuda account` commands, which manage who may use the cluster.
//!
//! The CLI generates each access token itself and sends the cluster only the SHA-256 hash of its secret. The secret
//! therefore never appears in a log.

mod existing;
mod invite;
mod remove;
mod secret_file;

use std::path::Path;
use std::time::Duration;

use remuda_client::{AccessToken, CallOptions, Client};
use remuda_daemon::files;
use remuda_wire::reasons;
use remuda_wire::v1::{CreateAccountRequest, ListAccountsRequest, ListPoolsRequest, Role, WhoAmIRequest};
use serde_json::json;

use crate::args::{AccountCommand, AccountCreateArgs, Context, RoleArg};
use crate::error::Failure;
use crate::output::formatting::key_value_list;
use crate::output::streams::print_note;
use crate::output::{self, Format, terminal};
pub(crate) use invite::InviteTemplate;
use secret_file::create_with_secret_file;
pub(crate) use secret_file::ensure_account_with_token_file;

/// The default lifetime of an invite for hosts. It is short because a host that joins receives the secrets of jobs.
const JOIN_INVITE_LIFETIME: Duration = Duration::from_secs(24 * 3_600);

pub(crate) async fn run_account_command(context: &Context, command: AccountCommand) -> Result<(), Failure> {
    let format = context.output;
    match command {
        AccountCommand::Create(args) => run_create_command(context, args).await,
        AccountCommand::List => output::print(format, &context.client()?.list(ListAccountsRequest::default()).await?),
        AccountCommand::Whoami => output::print(format, &context.client()?.request(WhoAmIRequest {}).await?),
        AccountCommand::Token => print_saved_token(context),
        AccountCommand::Remove(args) => output::print(format, &remove::remove_account(&context.client()?, args).await?),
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

async fn run_create_command(context: &Context, args: AccountCreateArgs) -> Result<(), Failure> {
    if args.replace && args.role != RoleArg::Join {
        return Err(Failure::usage("--replace needs --role join: remove other accounts with `remuda account remove`"));
    }

    let format = context.output;
    let (client, template) = if args.invite {
        let (client, template) = InviteTemplate::prepare(context, &args).await?;
        (client, Some(template))
    } else {
        (context.client()?, None)
    };
    let client = &client;
    // An older cluster would ignore the team.
    client.check_cluster_level().await?;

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

    // `--out -` means standard output, which is also the default.
    let file = args.out.as_deref().filter(|path| !files::is_stream(path));
    let template = template.as_ref();
    if let Some(path) = file.filter(|_| args.replace)
        && existing::has_outdated_token(client, &request.name, path, template).await?
    {
        existing::remove_join_account(client, &request.name, file).await?;
    }

    let create = || create_and_print(client, request.clone(), file, template, format);
    let created = create().await;
    let exists = created.as_ref().is_err_and(|failure| failure.reason() == Some(reasons::ACCOUNT_EXISTS.name));
    if exists && args.replace {
        existing::remove_join_account(client, &request.name, file).await?;
        create().await?;
    } else if exists && args.if_missing && !file.is_some_and(Path::exists) {
        existing::keep(client, &request, format).await?;
    } else {
        created?;
    }

    warn_about_unknown_pools(client, &request.pools).await;
    Ok(())
}

/// Warns about each of an account's pool patterns that matches no pool, because it may be misspelled.
async fn warn_about_unknown_pools(client: &Client, patterns: &[String]) {
    if patterns.iter().any(|pattern| pattern == "*") {
        return;
    }
    // The account has been created, so the command must not fail any more.
    let Ok(listed) = client.list(ListPoolsRequest { page_size: 1000, ..Default::default() }).await else { return };

    for pattern in patterns {
        if !listed.pools.iter().any(|pool| pattern_matches(pattern, pool.name.trim_start_matches("pools/"))) {
            print_note(format_args!("warning: no pool matches {pattern} yet; check the name with `remuda pool list`"));
        }
    }
}

/// Returns `true` if one of an account's pool patterns, such as `gpu-*`, matches the pool with this short name.
pub(crate) fn pattern_matches(pattern: &str, pool: &str) -> bool {
    let pattern = pattern.trim_start_matches("pools/");
    pattern.strip_suffix('*').map_or(pattern == pool, |start| pool.starts_with(start))
}

/// Creates an account, and prints its access token or writes it to `file`. With a `template`, the token is wrapped in
/// an invite, which also has the cluster's endpoints and CA.
async fn create_and_print(
    client: &Client,
    request: CreateAccountRequest,
    file: Option<&Path>,
    template: Option<&InviteTemplate>,
    format: Format,
) -> Result<(), Failure> {
    let name = request.name.clone();
    let kind = if template.is_some() { "invite" } else { "token" };

    if let Some(path) = file {
        create_with_secret_file(client, request, path, template).await?;
        let path = path.display().to_string();
        return if format == Format::Table {
            output::print_line(&key_value_list(vec![("account", name), (kind, path)]))
        } else {
            output::print_value(format, &json!({"name": name, format!("{kind}File"): path}), None)
        };
    }

    let token = AccessToken::new(name.as_str().into(), rand::random());
    create_account(client, request, &token).await?;
    let secret = format_secret(&token, template);

    if format == Format::Table {
        if template.is_none() {
            print_note("keep this access token: it cannot be shown again");
        } else if terminal::stdout_is_terminal() {
            print_note("keep this invite secret, because it contains the access token; it cannot be shown again");
        }
        return output::print_line(&secret);
    }
    output::print_value(format, &json!({"name": name, kind: secret}), None)
}

/// Formats an access token for the user. With a `template`, the result is an invite, which also has the cluster's
/// endpoints and CA.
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
        RoleArg::Hosts => Role::Hosts,
    }
}

async fn create_account(
    client: &Client,
    request: CreateAccountRequest,
    token: &AccessToken,
) -> Result<(), remuda_client::Error> {
    let request = CreateAccountRequest { secret_sha256: token.hash().0.to_vec(), ..request };
    client.request_with(CallOptions::default().with_effect(), request).await.map(drop)
}
