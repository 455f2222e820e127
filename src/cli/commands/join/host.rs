//! Decides which settings and credentials `remuda join` writes to make this machine a worker host, given an invite.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::Duration;

use remuda_agent::config::AgentConfig;
use remuda_agent::worker::readiness_file;
use remuda_agent::worker::state_folder::Identity;
use remuda_client::{AccessToken, Error, Login, Outcome};
use remuda_wire::reasons::{JOIN_SPENT, TOKEN_EXPIRED, TOKEN_UNKNOWN};
use remuda_wire::v1::{Account, Role};

use super::Plan;
use super::files::{Layout, NewFile, SECRET_FILE_MODE, read_if_present};
use super::preset::Preset;
use super::settings::{SettingsFile, toml_path};
use super::startup::StartupCheck;
use crate::args::JoinArgs;
use crate::commands::account::pattern_matches;
use crate::error::Failure;
use crate::invite;

/// The commented settings file that the package installs.
const SETTINGS_TEMPLATE: &str = include_str!("../../../../packaging/etc/agent.toml");
/// The port on which the agent serves clients by default.
const DEFAULT_PORT: u16 = 7500;
/// The port of an `--admin` address that has none.
const DEFAULT_ADMIN_PORT: u16 = 7502;
/// How long to try to reach the invite's cluster. On a host's first boot, the network may not be up yet.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait for the cluster to say whether it knows this host's agent. This is short because the cluster has
/// just responded to another request.
const ENROLLMENT_QUERY_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn plan(layout: &Layout, invite: &Login, args: &JoinArgs) -> Result<Plan, Failure> {
    if args.restore.is_some() {
        return Err(Failure::usage("--restore needs a replica's bundle, but this is an invite"));
    }
    let mut files = Vec::from_iter(layout.plan_ca(invite.ca(), "invite")?);
    let settings_path = layout.settings_dir.join("agent.toml");
    let has_options = !args.label.is_empty()
        || args.workers.is_some()
        || args.pool.is_some()
        || args.listen.is_some()
        || args.admin.is_some()
        || args.advertise.is_some();
    let (settings, preset) = read_settings(layout, &settings_path, has_options)?;
    let state_dir = settings.current().map(|config| &config.state_dir).or(preset.as_ref().map(|it| &it.state_dir));
    let state_dir = state_dir.cloned().unwrap_or_else(|| layout.data_root.join("agent"));
    let installed_token = read_if_present(&token_path(layout))?.and_then(|text| AccessToken::parse(&text).ok());
    let is_repeated = installed_token.as_ref() == Some(invite.token());

    let verified = verify_join_invite(invite).await;
    let has_responded = verified.as_ref().err().is_none_or(is_used_up);
    let agent_account = if has_responded { find_agent_account(invite, &state_dir).await } else { None };
    let account = match verified {
        Ok(account) => Some(account),
        // A boot script may repeat the command long after the invite has done its work.
        Err(_) if is_repeated && agent_account.is_some() => None,
        Err(failure) => return Err(failure),
    };
    if !is_repeated {
        let text = format!("{}\n", invite.token().text());
        files.push(NewFile { path: token_path(layout), text, mode: SECRET_FILE_MODE, owner: None });
    }

    let mut notes = Vec::new();
    let labels = remuda_daemon::labels::parse_labels("--label", &args.label).map_err(Failure::usage)?;
    let labels: BTreeMap<String, String> = labels.into_iter().collect();
    let generate = |previous: Option<&AgentConfig>| -> Result<String, Failure> {
        let known_pool = settings.current().and_then(|config| config.workers.first()).map(|worker| &worker.pool);
        let known_pool = known_pool.map(String::as_str).or(preset.as_ref().and_then(Preset::pool));
        let pool = choose_pool(args.pool.as_deref(), known_pool, account.as_ref())?;
        Ok(generate_settings(layout, invite, args, &pool, &labels, previous))
    };
    let (config, settings_file) = match &preset {
        Some(preset) => {
            let generated = generate(None)?;
            let (config, file) = settings.plan_completion(&generated, &preset.complete(&generated, args)?)?;
            files.push(preset.backup());
            notes.push(format!("kept your other settings in {}", settings_path.display()));
            (config, Some(file))
        }
        None => settings.plan(has_options, generate, &mut notes)?,
    };
    if settings_file.is_some() {
        check_can_serve(&config, agent_account.as_ref())?;
    }
    // An agent that is being refused retries less and less often, so restart it to see the effect of a fix at once.
    let needs_restart = settings_file.is_some() || readiness_file::read(&state_dir).is_some_and(|ready| ready.is_err());
    files.extend(settings_file);
    Ok(Plan {
        daemon: "agent",
        files,
        settings_path,
        data_dir: state_dir.clone(),
        user: None,
        addresses: std::iter::once(config.listen).chain(config.admin).collect(),
        restore: None,
        needs_restart,
        started: StartupCheck::Serving(state_dir),
        notes,
    })
}

/// Reads the agent's settings file. A file that was provided before the first `remuda join` is returned as a [`Preset`]
/// if it needs completing. That is the case if it is unusable as it is, or if the command line has settings to add
/// (`has_options`).
fn read_settings(
    layout: &Layout,
    path: &Path,
    has_options: bool,
) -> Result<(SettingsFile<AgentConfig>, Option<Preset>), Failure> {
    let settings = SettingsFile::read(path.to_owned(), SETTINGS_TEMPLATE, AgentConfig::load, |config| {
        config.ca == Some(layout.ca_path()) && config.join_file == Some(token_path(layout))
    });
    match Preset::read(path, SETTINGS_TEMPLATE, &layout.data_root.join("agent"))? {
        Some(preset) if has_options || settings.is_err() => {
            Ok((SettingsFile::unjoined(path.to_owned(), AgentConfig::load), Some(preset)))
        }
        Some(_) | None => Ok((settings?, None)),
    }
}

fn token_path(layout: &Layout) -> PathBuf {
    layout.settings_dir.join("join.token")
}

/// Returns the account that the invite's cluster has given this host's agent, or `None` if it has not joined or was
/// removed.
async fn find_agent_account(invite: &Login, state_dir: &Path) -> Option<Account> {
    let identity: Identity = serde_json::from_slice(&std::fs::read(state_dir.join("agent.json")).ok()?).ok()?;
    let token = AccessToken::of_agent(&identity.id, identity.key);
    let login = Login::new(invite.endpoints().to_vec(), invite.ca().to_owned(), token);
    invite::verify(&login, ENROLLMENT_QUERY_TIMEOUT).await.ok()
}

/// Fails if clients could not use this host's workers with these settings, because its address is unreachable or the
/// agent's account does not cover the workers' pools.
fn check_can_serve(config: &AgentConfig, agent_account: Option<&Account>) -> Result<(), Failure> {
    if config.is_unreachable_for_remote_clients() {
        return Err(Failure::usage(format!(
            "other machines cannot reach {}: choose another address with --listen, or add --advertise if it is \
             forwarded",
            config.listen
        )));
    }

    let advertised = config.advertise.as_deref().map(without_scheme);
    if let Some((address, Err(error))) = advertised.map(|address| (address, address.to_socket_addrs())) {
        return Err(Failure::usage(format!("--advertise: cannot resolve {address}: {error}")));
    }

    // An agent from before accounts existed has no list of pools.
    let Some(account) = agent_account.filter(|account| !account.pools.is_empty()) else { return Ok(()) };
    match config.workers.iter().find(|worker| !covers(&account.pools, &worker.pool)) {
        Some(worker) => Err(Failure::usage(format!(
            "this host has joined for {}, so it cannot serve the pool {}. Run `remuda account remove {}`, and then \
             join with an invite that was created afterward",
            account.pools.join(", "),
            worker.pool,
            account.name
        ))),
        None => Ok(()),
    }
}

fn without_scheme(url: &str) -> &str {
    url.split_once("://").map_or(url, |(_, address)| address).trim_end_matches('/')
}

/// Returns `true` if an account's pool patterns include `pool`.
fn covers(patterns: &[String], pool: &str) -> bool {
    patterns.iter().any(|pattern| pattern_matches(pattern, pool))
}

/// Checks with the cluster that the invite can add another host, and returns its account.
async fn verify_join_invite(invite: &Login) -> Result<Account, Failure> {
    let account = invite::verify(invite, VERIFY_TIMEOUT).await?;
    if account.role() != Role::Join {
        return Err(Failure::usage(
            "this invite is for `remuda login`. A host needs one from `remuda account create NAME --role join \
             --invite`",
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

/// Chooses the pool for this host's workers. Prefers the `requested` pool, then the one in the `current` settings, and
/// then the only pool that the invite's `account` allows. Fails if there is none, or the account does not allow it.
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
    match allowed {
        Some(allowed) if !covers(allowed, pool) => {
            Err(Failure::usage(format!("the invite does not cover the pool {pool}, only {}", allowed.join(", "))))
        }
        _ => Ok(pool.to_owned()),
    }
}

/// Returns `true` if a socket on the IPv6 wildcard address also accepts IPv4 connections on this machine.
pub(super) fn is_dual_stack() -> bool {
    std::fs::read_to_string("/proc/sys/net/ipv6/bindv6only").is_ok_and(|text| text.trim() == "0")
        && UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).is_ok()
}

/// Chooses between `::` and `0.0.0.0` as the agent's listen address. Prefers `::` if that also accepts IPv4. Otherwise
/// uses the replicas' address family, because the agent advertises the address from which it reaches them.
fn choose_wildcard(endpoints: &[String]) -> IpAddr {
    let has_ipv4 = |endpoint: &String| {
        without_scheme(endpoint).to_socket_addrs().map_or(true, |mut addresses| addresses.any(|it| it.is_ipv4()))
    };
    if !is_dual_stack() && endpoints.iter().any(has_ipv4) {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    }
}

fn generate_settings(
    layout: &Layout,
    invite: &Login,
    args: &JoinArgs,
    pool: &str,
    labels: &BTreeMap<String, String>,
    previous: Option<&AgentConfig>,
) -> String {
    let listen = args.listen.map(|listen| listen.or_port(DEFAULT_PORT)).or(previous.map(|previous| previous.listen));
    let listen = listen.unwrap_or_else(|| SocketAddr::new(choose_wildcard(invite.endpoints()), DEFAULT_PORT));

    let advertise = args.advertise.as_deref().or(previous.and_then(|previous| previous.advertise.as_deref()));
    let advertise = advertise.map(without_scheme).map_or_else(String::new, |address| {
        let has_port = address.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
        let address = if has_port { address.to_owned() } else { format!("{address}:{}", listen.port()) };
        format!("advertise = {}\n", toml::Value::from(address))
    });

    let admin = args.admin.map(|admin| admin.or_port(DEFAULT_ADMIN_PORT)).or(previous.and_then(|it| it.admin));
    let admin = admin.map_or_else(String::new, |admin| format!("admin = \"{admin}\"\n"));

    let previous_count = previous.and_then(|previous| previous.workers.first()?.count);
    let count = args.workers.or(previous_count).unwrap_or(1);
    let previous_labels = previous.and_then(|previous| Some(&previous.workers.first()?.labels));
    let labels = previous_labels.filter(|_| labels.is_empty()).unwrap_or(labels);
    let labels =
        if labels.is_empty() { String::new() } else { format!("labels = {}\n", toml::Value::from(labels.clone())) };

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
{admin}{advertise}
[[workers]]
pool = {pool}
count = {count}
{labels}"#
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
