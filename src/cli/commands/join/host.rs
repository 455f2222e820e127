//! Plans the files that make this machine a worker host, from an invite.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use remuda_agent::config::AgentConfig;
use remuda_agent::worker::state_folder::Identity;
use remuda_client::{AccessToken, Error, Login, Outcome};
use remuda_wire::reasons::{JOIN_SPENT, TOKEN_EXPIRED, TOKEN_UNKNOWN};
use remuda_wire::v1::{Account, Role};

use super::files::{Layout, NewFile, SECRET_FILE_MODE, read_if_present};
use super::settings::{SettingsFile, toml_path};
use super::{Plan, StartupCheck};
use crate::args::JoinArgs;
use crate::error::Failure;
use crate::invite;

/// The commented settings file that the package installs.
const SETTINGS_TEMPLATE: &str = include_str!("../../../../packaging/etc/agent.toml");
/// The port on which the agent serves clients by default.
const DEFAULT_PORT: u16 = 7500;
/// How long to try to reach the invite's cluster. On a host's first boot, the network may not be up yet.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait for the cluster to say whether it knows this host's agent. The cluster has responded just before.
const ENROLLMENT_QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// Checks whether the cluster has given this host's agent an account of its own.
pub(super) struct Enrollment {
    invite: Login,
    state_dir: PathBuf,
}

impl Enrollment {
    /// Returns `true` if the agent has an identity and the cluster accepts it.
    pub(super) async fn is_complete(&self) -> bool {
        let Ok(text) = std::fs::read(self.state_dir.join("agent.json")) else { return false };
        let Ok(identity) = serde_json::from_slice::<Identity>(&text) else { return false };
        let token = AccessToken::of_agent(&identity.id, identity.key);
        let login = Login::new(self.invite.endpoints().to_vec(), self.invite.ca().to_owned(), token);
        invite::verify(&login, ENROLLMENT_QUERY_TIMEOUT).await.is_ok()
    }
}

pub(super) async fn plan(layout: &Layout, invite: &Login, args: &JoinArgs) -> Result<Plan, Failure> {
    let mut files = Vec::from_iter(layout.plan_ca(invite.ca(), "invite")?);
    let settings_path = layout.settings_dir.join("agent.toml");
    let settings = SettingsFile::read(settings_path.clone(), SETTINGS_TEMPLATE, AgentConfig::load, |config| {
        config.ca == Some(layout.ca_path()) && config.join_file == Some(token_path(layout))
    })?;
    let state_dir =
        settings.current().map_or_else(|| layout.data_root.join("agent"), |config| config.state_dir.clone());
    let enrollment = Enrollment { invite: invite.clone(), state_dir: state_dir.clone() };
    let installed_token = read_if_present(&token_path(layout))?.and_then(|text| AccessToken::parse(&text).ok());
    let is_repeated = installed_token.as_ref() == Some(invite.token());

    let account = match verify_join_invite(invite).await {
        Ok(account) => Some(account),
        // A boot script may repeat the command long after the invite has done its work.
        Err(failure) if is_repeated && is_used_up(&failure) && enrollment.is_complete().await => None,
        Err(failure) => return Err(failure),
    };
    if !is_repeated {
        let text = format!("{}\n", invite.token().text());
        files.push(NewFile { path: token_path(layout), text, mode: SECRET_FILE_MODE, owner: None });
    }

    let mut notes = Vec::new();
    let has_options = args.workers.is_some() || args.pool.is_some() || args.listen.is_some();
    let generate = |previous: Option<&AgentConfig>| {
        let known_pool = settings.current().and_then(|config| config.workers.first()).map(|worker| &worker.pool);
        let pool = choose_pool(args.pool.as_deref(), known_pool.map(String::as_str), account.as_ref())?;
        Ok(generate_settings(layout, invite, args, &pool, previous))
    };
    let (config, settings_file) = settings.plan(has_options, generate, &mut notes)?;
    files.extend(settings_file);
    Ok(Plan {
        daemon: "agent",
        files,
        settings_path,
        data_dir: state_dir,
        user: None,
        addresses: vec![config.listen],
        started: StartupCheck::Enrolled(enrollment),
        notes,
    })
}

fn token_path(layout: &Layout) -> PathBuf {
    layout.settings_dir.join("join.token")
}

/// Checks with the cluster that the invite can add another host, and returns its account.
async fn verify_join_invite(invite: &Login) -> Result<Account, Failure> {
    let account = invite::verify(invite, VERIFY_TIMEOUT).await?;
    if account.role() != Role::Join {
        return Err(Failure::usage(
            "this invite is for `remuda login`. A host needs one from `remuda account create NAME --role join --invite`",
        ));
    }
    if account.uses == Some(0) {
        let message = "the invite has already been used by as many hosts as it allows";
        let hint = "ask an admin for a new one from `remuda account create NAME --role join --invite`".to_owned();
        let error = Error::local(JOIN_SPENT.name, JOIN_SPENT.code, Outcome::Absent, message);
        return Err(Failure::ClientSetup { error, hint });
    }
    Ok(account)
}

/// Returns `true` if `failure` means that the invite has expired, was revoked or has no uses left.
fn is_used_up(failure: &Failure) -> bool {
    [TOKEN_EXPIRED, TOKEN_UNKNOWN, JOIN_SPENT].iter().any(|reason| failure.reason() == Some(reason.name))
}

/// Chooses the pool for the host's workers: the requested one, else the current one, else the account's only pool.
fn choose_pool(requested: Option<&str>, current: Option<&str>, account: Option<&Account>) -> Result<String, Failure> {
    let allowed = account.map(|account| account.pools.as_slice());
    let only_pool = match allowed {
        Some([pool]) if !pool.ends_with('*') => Some(pool.as_str()),
        _ => None,
    };
    let requested = requested.map(|pool| pool.strip_prefix("pools/").unwrap_or(pool));
    let Some(pool) = requested.or(current).or(only_pool) else {
        return Err(Failure::usage("the invite is not limited to one pool, so choose one with --pool"));
    };
    let matches = |pattern: &String| pattern.strip_suffix('*').map_or(pattern == pool, |start| pool.starts_with(start));
    match allowed {
        Some(allowed) if !allowed.iter().any(matches) => {
            Err(Failure::usage(format!("the invite does not cover the pool {pool}, only {}", allowed.join(", "))))
        }
        _ => Ok(pool.to_owned()),
    }
}

fn generate_settings(
    layout: &Layout,
    invite: &Login,
    args: &JoinArgs,
    pool: &str,
    previous: Option<&AgentConfig>,
) -> String {
    // The agent advertises the address from which it reaches the replicas, so it must listen in the same family.
    let uses_ipv6 = invite.endpoints().iter().any(|endpoint| endpoint.contains('['));
    let wildcard: IpAddr = if uses_ipv6 { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };
    let listen = args.listen.map(|listen| listen.or_port(DEFAULT_PORT)).or(previous.map(|previous| previous.listen));
    let listen = listen.unwrap_or(SocketAddr::new(wildcard, DEFAULT_PORT));
    let previous_count = previous.and_then(|previous| previous.workers.first()?.count);
    let count = args.workers.or(previous_count).unwrap_or(1);
    let endpoints = toml::Value::from(invite.endpoints().to_vec());
    let ca = toml_path(&layout.ca_path());
    let join_file = toml_path(&token_path(layout));
    let state_dir = toml_path(&layout.data_root.join("agent"));
    let pool = toml::Value::from(pool);
    format!(
        r#"endpoints = {endpoints}
ca = {ca}
join_file = {join_file}
state_dir = {state_dir}
listen = "{listen}"

[[workers]]
pool = {pool}
count = {count}
"#
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pool_must_be_unambiguous_and_covered_by_the_invite() {
        let choose = |requested, current, pools: &[&str]| {
            let account = Account { pools: pools.iter().map(|&pool| pool.to_owned()).collect(), ..Default::default() };
            choose_pool(requested, current, Some(&account)).unwrap_or_else(|failure| failure.message())
        };
        assert_eq!(choose(None, None, &["ci"]), "ci");
        assert_eq!(choose(Some("pools/gpu-a"), Some("ci"), &["ci", "gpu-*"]), "gpu-a");
        assert_eq!(choose(None, Some("ci"), &["*"]), "ci");
        assert!(choose(None, None, &["*"]).contains("--pool"));
        assert!(choose(None, None, &["ci", "gpu"]).contains("--pool"));
        assert!(choose(Some("ci-2"), None, &["ci"]).contains("does not cover"));
    }
}
