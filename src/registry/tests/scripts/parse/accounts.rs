//! Parses the account commands of a script.

use remuda_registry::account::{Role, Scope};
use remuda_registry::command::NewAccount;
use remuda_registry::{AccountId, Command};

use super::{Args, Parsed, actor, secret};

/// Parses `account NAME ROLE [pools="ci,gpu-*"] [secret=k] [lifetime=10s] [uses=1] [join=NAME] [team=NAME]`.
pub(super) fn account(args: &mut Args<'_>) -> Parsed<Command> {
    let name = args.required()?;
    let role = match args.required()? {
        "viewer" => Role::Viewer,
        "client" => Role::Client,
        "operator" => Role::Operator,
        "admin" => Role::Admin,
        "agent" => Role::Agent,
        "join" => Role::Join,
        role => return Err(format!("unknown role {role}").into()),
    };

    let pools = args.key("pools").unwrap_or("*").split(',').filter(|pool| !pool.is_empty());
    let account = Box::new(NewAccount {
        account: AccountId::from(name),
        secret: secret(args.key("secret").unwrap_or(name)),
        role,
        pools: Scope(pools.map(Into::into).collect()),
        lifetime: args.millis("lifetime")?,
        uses: args.count("uses")?,
        join: args.key("join").map(AccountId::from),
        actor: actor(args),
    });

    Ok(match args.key("team") {
        Some(team) => Command::CreateTeamAccount { account, team: team.into() },
        None => Command::CreateAccount(account),
    })
}

pub(super) fn remove_account(args: &mut Args<'_>) -> Parsed<Command> {
    Ok(Command::RemoveAccount { account: AccountId::from(args.required()?) })
}
