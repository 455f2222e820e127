//! The context shared by commands that talk to a running cluster: how to connect to it and how to print results.

use std::path::{Path, PathBuf};
use std::sync::{Once, OnceLock};
use std::time::Duration;

use remuda_client::endpoints::is_empty_list;
use remuda_client::{AccessToken, CallOptions, Client, ClientBuilder, Login, reason};
use remuda_daemon::address::missing_brackets;
use remuda_daemon::{escape, files};
use remuda_transport::ProxyUrl;
use remuda_wire::v1::GetTimeRequest;

use super::{Cli, ConnectionSources, DEFAULT_ENDPOINTS};
use crate::daemon::service_manager;
use crate::error::Failure;
use crate::output::Format;
use crate::output::{streams, terminal};

/// How long to wait for a response before telling the user that the cluster is not responding.
const UNRESPONSIVE_WARNING_DELAY: Duration = Duration::from_secs(1);

/// The connection settings and output format taken from the global options.
#[derive(Debug)]
pub(crate) struct Context {
    pub(crate) output: Format,
    /// The selected login, if any, or the reason why it cannot be used. Only commands that connect report that reason.
    login: Result<Option<SelectedLogin>, String>,
    sources: ConnectionSources,
    endpoints: Vec<String>,
    ca: Option<PathBuf>,
    token_file: Option<PathBuf>,
    proxy: Option<ProxyUrl>,
    host_timeout: Option<Duration>,
    /// The file that caches the current addresses of the cluster's replicas between runs. Only saved logins and
    /// services have one.
    replicas_file: Option<PathBuf>,
    /// The contents of standard input, if `--ca` or `--token-file` is `-`. Cached because a command may build several
    /// clients.
    stdin_text: OnceLock<String>,
}

/// A saved login that `--cluster` or `REMUDA_CLUSTER` has selected.
#[derive(Debug)]
struct SelectedLogin {
    name: String,
    login: Login,
}

impl Context {
    /// Splits the parsed command line into the context and the subcommand.
    pub(crate) fn from_cli(cli: Cli) -> (Self, super::Command) {
        let Cli { cluster, mut endpoints, ca, token_file, proxy, host_timeout, output, command, sources } = cli;
        let login = select_login(cluster, sources);
        let mut replicas_file = service_manager::state_directory(&command).map(|it| it.join("replicas.json"));
        if let Ok(Some(selected)) = &login {
            endpoints = selected.login.endpoints().to_vec();
            replicas_file = replicas_file.or(Login::replicas_path(&selected.name).ok());
        }
        let stdin_text = OnceLock::new();
        (
            Self { output, login, sources, endpoints, ca, token_file, proxy, host_timeout, replicas_file, stdin_text },
            command,
        )
    }

    /// Returns the proxy's URL from `--proxy` or `REMUDA_PROXY`, or else `saved`. It may contain a password. Returns
    /// `None` if connections should be direct.
    pub(crate) fn proxy_or<'a>(&'a self, saved: Option<&'a str>) -> Result<Option<&'a str>, Failure> {
        let Some(url) = &self.proxy else { return Ok(saved) };
        let proxy = url.parse().map_err(|error| Failure::usage(format!("--proxy or REMUDA_PROXY: {error}")))?;
        Ok(proxy.map(|_| url.expose()))
    }

    /// Returns the saved login that the user has selected, if any.
    pub(crate) fn login(&self) -> Result<Option<&Login>, Failure> {
        let selected = self.login.as_ref().map_err(Failure::usage)?;
        Ok(selected.as_ref().map(|selected| &selected.login))
    }

    /// Returns the files from which this process may read the cluster's access token.
    pub(crate) fn credential_files(&self) -> impl Iterator<Item = PathBuf> {
        Login::saved_names().into_iter().filter_map(|name| Login::path(&name).ok()).chain(self.token_file.clone())
    }

    /// Returns `true` if no flag or variable names a cluster or an access token.
    pub(crate) fn has_default_connection(&self) -> bool {
        let has_token = self.token_file.is_some() || remuda_wire::variables::read("REMUDA_TOKEN").is_some();
        matches!(self.login, Ok(None)) && self.sources.has_default_endpoints && !has_token
    }

    /// Returns the CA certificates that the user has selected, as PEM.
    pub(crate) fn ca_text(&self) -> Result<Option<String>, Failure> {
        match (self.login()?, &self.ca) {
            (Some(login), _) => Ok(Some(login.ca().to_owned())),
            (None, Some(path)) if files::is_stream(path) => Ok(Some(self.stdin_text("--ca", path)?.to_owned())),
            (None, Some(path)) => {
                files::read(path).map(Some).map_err(|error| Failure::File(format!("{}: {error}", path.display())))
            }
            (None, None) => Ok(None),
        }
    }

    /// Sets a child process's environment so that it connects to the same cluster as this process. Passes on only
    /// the proxy and the host timeout if neither `--cluster` nor `REMUDA_CLUSTER` names a saved login.
    pub(crate) fn pass_cluster_to(&self, child: &mut std::process::Command) {
        child.envs(self.proxy.as_ref().map(|url| (Login::PROXY_VARIABLE, url.expose())));
        child.envs(self.host_timeout.map(|limit| ("REMUDA_HOST_TIMEOUT", format!("{}ms", limit.as_millis()))));
        if let Ok(Some(selected)) = &self.login {
            child.env(Login::VARIABLE, &selected.name);
            for variable in Login::CONFLICTING_VARIABLES {
                child.env_remove(variable);
            }
        } else if Login::name_from_env().is_some() {
            child.env_remove(Login::VARIABLE).env("REMUDA_ENDPOINTS", self.endpoints.join(","));
            for (variable, path) in [("REMUDA_CACERT", &self.ca), ("REMUDA_TOKEN_FILE", &self.token_file)] {
                let path = path.as_deref().filter(|path| !files::is_stream(path));
                child.envs(path.and_then(|path| std::path::absolute(path).ok()).map(|path| (variable, path)));
            }
        }
    }

    /// Builds a client for the cluster. Calls retry for ten seconds, so an interactive user gets an early warning if no
    /// replica responds.
    pub(crate) fn client(&self) -> Result<Client, Failure> {
        static RESPONSIVENESS_CHECK_STARTED: Once = Once::new();
        let warn = |message: &str| streams::print_note(format_args!("remuda: {}", escape::line(message)));
        let client = self.client_without_warning()?.warning_with(warn);
        if terminal::stderr_is_terminal() {
            RESPONSIVENESS_CHECK_STARTED
                .call_once(|| drop(tokio::spawn(warn_if_unresponsive(client.clone(), self.endpoints.join(",")))));
        }
        Ok(client)
    }

    pub(super) fn client_without_warning(&self) -> Result<Client, Failure> {
        let builder = self.client_builder(&self.endpoints)?;
        let client =
            self.replicas_file.iter().fold(builder, ClientBuilder::replicas_file).build().map_err(|error| {
                let hint = self.client_setup_hint(error.message());
                Failure::Hinted { error, hint }
            })?;

        Ok(match self.host_timeout {
            Some(timeout) => client.with_host_timeout(timeout),
            None => client,
        })
    }

    /// Returns a hint about which option to correct when the client could not be built.
    fn client_setup_hint(&self, message: &str) -> String {
        let is_about = |file: &Option<PathBuf>| {
            file.as_ref().is_some_and(|file| message.contains(&format!("{}: ", file.display())))
        };
        let mut endpoints = self.endpoints.iter().flat_map(|list| list.split_whitespace());
        let hint = if matches!(self.login, Ok(Some(_))) {
            "the saved login is unusable: run `remuda login` again with an invite"
        } else if is_about(&self.token_file) {
            "--token-file or REMUDA_TOKEN_FILE must name a readable file that contains an access token"
        } else if is_about(&self.ca) {
            "--ca or REMUDA_CACERT must name a readable PEM file that contains the cluster's CA"
        } else if let Some(hint) = endpoints.find_map(|endpoint| missing_brackets(endpoint.trim_matches(['"', '\'']))) {
            return hint;
        } else {
            "check --endpoints, --ca and --token-file, or REMUDA_ENDPOINTS, REMUDA_CACERT and REMUDA_TOKEN_FILE"
        };
        hint.to_owned()
    }

    /// Returns a client builder for `endpoints`, configured with the user's proxy, CA and access token. The endpoints
    /// must be the selected ones, or replicas that were discovered through them.
    pub(crate) fn client_builder(&self, endpoints: &[String]) -> Result<ClientBuilder, Failure> {
        let proxy = self.proxy_or(self.login()?.and_then(Login::proxy))?;
        let builder = proxy.into_iter().fold(Client::builder(endpoints), ClientBuilder::proxy);
        if let Some(login) = self.login()? {
            return Ok(builder.credentials_of(login));
        }

        // A replica's local socket needs no CA. Operators use it for recovery, so a broken CA file must not block them.
        if endpoints.iter().filter(|endpoint| !is_empty_list(endpoint)).all(|endpoint| is_unix_socket(endpoint)) {
            return Ok(builder);
        }
        let builder = match &self.ca {
            Some(path) if files::is_stream(path) => builder.ca(self.stdin_text("--ca", path)?),
            Some(path) => builder.ca_file(path),
            None => builder,
        };

        // A replica's local socket needs no token, and this command may be the one that creates the token file.
        if endpoints.iter().any(|endpoint| is_unix_socket(endpoint)) {
            return Ok(builder);
        }
        let (name, text) = match &self.token_file {
            Some(path) if files::is_stream(path) => {
                ("standard input", self.stdin_text("--token-file", path)?.to_owned())
            }
            Some(path) => return Ok(builder.token_file(path)),
            None => ("REMUDA_TOKEN", remuda_wire::variables::read_text("REMUDA_TOKEN").unwrap_or_default()),
        };

        if text.trim().is_empty() && self.token_file.is_none() {
            return Ok(builder);
        }
        let token = AccessToken::parse(&text).map_err(|error| Failure::usage(format!("{name}: {error}")))?;
        Ok(builder.token(token))
    }

    /// Reads and caches standard input, for a `--ca` or `--token-file` whose value is `-`. `flag` names that option in
    /// error messages.
    fn stdin_text(&self, flag: &str, path: &Path) -> Result<&str, Failure> {
        if [&self.ca, &self.token_file].iter().all(|path| path.as_deref().is_some_and(files::is_stream)) {
            return Err(Failure::usage("only one of --ca and --token-file can be standard input"));
        }
        if let Some(text) = self.stdin_text.get() {
            return Ok(text);
        }
        let text = files::read(path).map_err(|error| Failure::usage(format!("{flag} -: {error}")))?;
        Ok(self.stdin_text.get_or_init(|| text))
    }
}

/// Loads the login that the user has selected. Flags override variables, and a login is never mixed with endpoints or
/// credentials from elsewhere.
fn select_login(name: Option<String>, sources: ConnectionSources) -> Result<Option<SelectedLogin>, String> {
    let ConnectionSources { has_cluster_flag, has_endpoints_flag, has_credentials_flag, .. } = sources;
    let name = if has_cluster_flag { name } else { Login::name_from_env().filter(|_| !has_endpoints_flag) };
    let Some(name) = name else { return Ok(None) };
    if has_endpoints_flag || has_credentials_flag {
        let selector = if has_cluster_flag { "--cluster" } else { Login::VARIABLE };
        return Err(format!(
            "{selector} selects a saved login, which cannot be combined with {}",
            if has_endpoints_flag { "--endpoints" } else { "--ca or --token-file" }
        ));
    }
    let login = if has_cluster_flag { Login::load(&name).map(Some) } else { Login::from_env() };
    Ok(login.map_err(|error| error.message().to_owned())?.map(|login| SelectedLogin { name, login }))
}

/// Returns `true` if `endpoint` names a replica's Unix socket. Leading spaces and quotes are ignored, as they are by
/// the client library.
fn is_unix_socket(endpoint: &str) -> bool {
    endpoint.split_once("unix:").is_some_and(|(before, _)| is_empty_list(before))
}

async fn warn_if_unresponsive(client: Client, endpoints: String) {
    let response = client.request_with(CallOptions::within(UNRESPONSIVE_WARNING_DELAY), GetTimeRequest {}).await;
    if response.is_err_and(|error| error.is(reason::UNREACHABLE) || error.is(reason::DEADLINE_PASSED)) {
        let is_local = endpoints.starts_with("127.") || endpoints.starts_with("localhost");
        let help = if is_local { ". To start one: `remuda dev`" } else { "" };
        let place =
            if endpoints == DEFAULT_ENDPOINTS { "on this machine".to_owned() } else { format!("at {endpoints}") };
        streams::print_note(format_args!("remuda: no replica is responding {place}; still trying{help}"));
    }
}
