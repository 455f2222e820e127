//! Decides which settings and credentials `remuda join` writes to make this machine a worker host, given an invite.

use std::collections::BTreeMap;
use std::net::ToSocketAddrs as _;
use std::path::Path;
use std::time::Duration;

use remuda_agent::config::AgentConfig;
use remuda_agent::worker::readiness_file;
use remuda_client::{AccessToken, Error, Login, Outcome};
use remuda_wire::reasons::{JOIN_SPENT, TOKEN_EXPIRED, TOKEN_UNKNOWN};
use remuda_wire::v1::{Account, Role};
use serde::Deserialize;
use toml::Spanned;

use super::Plan;
use super::files::{Layout, NewFile, SECRET_FILE_MODE, read_if_present};
use super::host_settings::{HostSettings, token_path, without_scheme};
use super::preset::Preset;
use super::route::{RouteCheck, agent_login};
use super::settings::SettingsFile;
use super::startup::StartupCheck;
use crate::args::{Context, JoinArgs};
use crate::commands::account::pattern_matches;
use crate::error::Failure;
use crate::invite;

/// The commented settings file that the package installs.
const SETTINGS_TEMPLATE: &str = include_str!("../../../../packaging/etc/agent.toml");
/// How long to try to reach the invite's cluster. On a host's first boot, the network may not be up yet.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for further queries. This is short because the cluster has just responded to another request.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn plan(context: &Context, layout: &Layout, invite: Login, args: &JoinArgs) -> Result<Plan, Failure> {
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
    let (settings, preset) = read_settings(layout, &settings_path, has_options || context.proxy_or(None)?.is_some())?;

    let saved_proxy = settings.current().and_then(|config| config.proxy.as_deref());
    let saved_proxy = saved_proxy.or(preset.as_ref().and_then(Preset::proxy)).filter(|url| *url != "none");
    let invite = &invite.with_proxy(context.proxy_or(saved_proxy)?);
    if invite.proxy() != saved_proxy && settings.edited_text().is_some() {
        return Err(Failure::File(format!(
            "{} was edited and has another `proxy`. Change it there, or omit --proxy and REMUDA_PROXY",
            settings_path.display()
        )));
    }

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
    let is_new_host = settings.current().is_none() && !state_dir.join("agent.json").exists();
    let generate = |previous: Option<&AgentConfig>| -> Result<String, Failure> {
        let known_pool = settings.current().and_then(|config| config.workers.first()).map(|worker| &worker.pool);
        let known_pool = known_pool.map(String::as_str).or(preset.as_ref().and_then(Preset::pool));
        let pool = choose_pool(args.pool.as_deref(), known_pool, account.as_ref())?;
        let host = HostSettings { layout, invite, args, pool: &pool, labels: &labels, previous };
        let needs_port = preset.as_ref().is_some_and(Preset::needs_port);
        let callbacks = is_new_host || previous.is_some_and(AgentConfig::uses_callbacks);

        // An edit may have changed these two settings, and releases before 0.5.0 wrote neither of them.
        let variants = [(true, invite.proxy()), (false, invite.proxy()), (true, None), (false, None)].into_iter();
        let mut variants = variants.map(|(callbacks, proxy)| host.to_toml(callbacks, proxy, needs_port));
        let original = variants.find(|body| settings.edited_text().is_some() && settings.was_generated_as(body));
        Ok(original.unwrap_or_else(|| host.to_toml(callbacks, invite.proxy(), needs_port)))
    };
    let (config, mut settings_file) = match &preset {
        Some(preset) => {
            let generated = generate(None)?;
            let (config, file) = settings.plan_completion(&generated, &preset.complete(&generated, args)?)?;
            files.push(preset.backup());
            notes.push(format!("kept your other settings in {}", settings_path.display()));
            (config, Some(file))
        }
        None => settings.plan(has_options, generate, &mut notes)?,
    };

    if let Some(file) = &mut settings_file {
        check_can_serve(&config, agent_account.as_ref())?;
        if config.proxy.as_ref().is_some_and(|url| url.contains('@')) {
            file.mode = SECRET_FILE_MODE;
        }
        if config.uses_callbacks() && !settings.current().is_some_and(AgentConfig::uses_callbacks) {
            notes.push("enabled callbacks: the cluster's clients can run jobs here even through a firewall".to_owned());
        }
    }

    if settings_file.is_none() {
        settings_file = plan_endpoints(&settings, invite, is_repeated, &mut notes).await?;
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
        addresses: config.listen_address().into_iter().chain(config.admin).collect(),
        restore: None,
        needs_restart,
        route: RouteCheck::new(invite, &config, &state_dir),
        started: StartupCheck::Serving(state_dir),
        notes,
    })
}

/// Plans to replace `endpoints` in a settings file that the operator has edited. Returns the updated file, or `None` to
/// keep it as it is.
///
/// The operator may have chosen the endpoints on purpose. A new invite therefore replaces them only if its cluster does
/// not respond at them.
async fn plan_endpoints(
    settings: &SettingsFile<AgentConfig>,
    invite: &Login,
    is_repeated: bool,
    notes: &mut Vec<String>,
) -> Result<Option<NewFile>, Failure> {
    #[derive(Deserialize)]
    struct Spans {
        endpoints: Spanned<toml::Value>,
    }

    let (Some(text), Some(config)) = (settings.edited_text(), settings.current()) else { return Ok(None) };
    let addresses = |urls: &[String]| urls.iter().map(|url| without_scheme(url).to_owned()).collect::<Vec<_>>();
    let own = addresses(&config.endpoints);
    let offered = addresses(invite.endpoints());
    if offered.iter().all(|address| own.contains(address)) {
        return Ok(None);
    }

    let own_list = own.join(", ");
    let offered_list = offered.join(", ");
    let login = Login::new(own, invite.ca().to_owned(), invite.token().clone()).with_proxy(invite.proxy());
    if is_repeated || invite::verify(&login, QUERY_TIMEOUT).await.is_ok() {
        notes.push(format!("warning: `endpoints` still lists {own_list}, but the invite has {offered_list}"));
        return Ok(None);
    }

    let spans: Spans =
        toml::from_str(text).map_err(|error| Failure::File(format!("cannot update `endpoints`: {error}")))?;
    let mut text = text.to_owned();
    text.replace_range(spans.endpoints.span(), &toml::Value::from(invite.endpoints().to_vec()).to_string());
    notes.push(format!("changed `endpoints` to {offered_list}, because the cluster does not respond at {own_list}"));
    Ok(Some(NewFile { mode: settings.mode(), ..settings.plan_amendment(text)? }))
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

/// Returns the account that the invite's cluster has given this host's agent, or `None` if it has not joined or was
/// removed.
async fn find_agent_account(invite: &Login, state_dir: &Path) -> Option<Account> {
    let (_, login) = agent_login(invite, state_dir)?;
    invite::verify(&login, QUERY_TIMEOUT).await.ok()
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
        return Err(Failure::Hinted { error, hint });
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
