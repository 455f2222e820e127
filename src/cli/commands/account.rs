//! The `remuda account` commands, which manage who may use the cluster.
//!
//! The CLI generates each access token itself and sends the cluster only the SHA-256 hash of its secret. The secret
//! therefore never appears in a log.

mod invite;
mod remove;
mod secret_file;

use std::time::Duration;

use remuda_client::{AccessToken, CallOptions, Client};
use remuda_daemon::files;
use remuda_wire::v1::{CreateAccountRequest, ListAccountsRequest, Role, WhoAmIRequest};
use serde_json::json;

use crate::args::{AccountCommand, AccountCreateArgs, Context, RoleArg};
use crate::commands::cluster::{CACHES_FEATURE_LEVEL, require_feature_level};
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
        AccountCommand::Remove(args) => {
            output::print(format, &remove::remove_account(&context.client()?, &args.name, args.stop).await?)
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

async fn run_create_command(context: &Context, args: AccountCreateArgs) -> Result<(), Failure> {
    let format = context.output;
    let (client, template) = if args.invite {
        let (client, template) = InviteTemplate::prepare(context, &args).await?;
        (client, Some(template))
    } else {
        (context.client()?, None)
    };
    let client = &client;
    let kind = if args.invite { "invite" } else { "token" };
    if args.team.is_some() {
        require_feature_level(client, "--team", CACHES_FEATURE_LEVEL).await?;
    }
    if args.role == RoleArg::Hosts {
        require_feature_level(client, "--role hosts", remuda_wire::HOSTS_LEVEL).await?;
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
