//! The context shared by commands that talk to a running cluster: how to connect to it and how to print results.

use std::path::{Path, PathBuf};
use std::sync::{Once, OnceLock};
use std::time::Duration;

use remuda_client::endpoints::names_none;
use remuda_client::{AccessToken, Client, ClientBuilder, Patience, reason};
use remuda_daemon::address::missing_brackets;
use remuda_daemon::{escape, files};
use remuda_wire::v1::GetTimeRequest;

use super::{Cli, DEFAULT_ENDPOINTS};
use crate::error::Failure;
use crate::output::Format;
use crate::output::{streams, terminal};

/// How long to wait for a response before telling the user that the cluster is not responding.
const UNRESPONSIVE_WARNING_DELAY: Duration = Duration::from_secs(1);

/// The connection settings and output format taken from the global options.
#[derive(Debug)]
pub(crate) struct Context {
    pub(crate) output: Format,
    endpoints: Vec<String>,
    ca: Option<PathBuf>,
    token_file: Option<PathBuf>,
    /// The contents of standard input, if `--ca` or `--token-file` is `-`. Cached because a command may build several
    /// clients.
    stdin_text: OnceLock<String>,
}

impl Context {
    /// Splits the parsed command line into the context and the subcommand.
    pub(crate) fn from_cli(cli: Cli) -> (Self, super::Command) {
        let Cli { endpoints, ca, token_file, output, command } = cli;
        (Self { output, endpoints, ca, token_file, stdin_text: OnceLock::new() }, command)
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
        self.client_builder(&self.endpoints)?.build().map_err(|error| {
            let hint = self.client_setup_hint(error.message());
            Failure::ClientSetup { error, hint }
        })
    }

    /// Returns a hint about which option to correct when the client could not be built.
    fn client_setup_hint(&self, message: &str) -> String {
        let is_about = |file: &Option<PathBuf>| {
            file.as_ref().is_some_and(|file| message.contains(&format!("{}: ", file.display())))
        };
        let mut endpoints = self.endpoints.iter().flat_map(|list| list.split_whitespace());
        let hint = if is_about(&self.token_file) {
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

    /// Returns a client builder for `endpoints`, configured with the user's CA and access token.
    pub(crate) fn client_builder(&self, endpoints: &[String]) -> Result<ClientBuilder, Failure> {
        let builder = Client::builder(endpoints);
        // A replica's local socket needs no CA. Operators use it for recovery, so a broken CA file must not block them.
        if endpoints.iter().filter(|endpoint| !names_none(endpoint)).all(|endpoint| is_unix_socket(endpoint)) {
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
            None => ("REMUDA_TOKEN", std::env::var("REMUDA_TOKEN").unwrap_or_default()),
        };
        if text.trim().is_empty() && self.token_file.is_none() {
            return Ok(builder);
        }
        let token = AccessToken::parse(&text).map_err(|error| Failure::usage(format!("{name}: {error}")))?;
        Ok(builder.token(token))
    }

    /// Reads standard input on behalf of `flag`, whose value is `-`, and caches the text.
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

/// Returns `true` if `endpoint` names a replica's Unix socket. Leading spaces and quotes are ignored, as they are by
/// the client library.
fn is_unix_socket(endpoint: &str) -> bool {
    endpoint.split_once("unix:").is_some_and(|(before, _)| names_none(before))
}

async fn warn_if_unresponsive(client: Client, endpoints: String) {
    let response = client.ask_with(Patience::within(UNRESPONSIVE_WARNING_DELAY), GetTimeRequest {}).await;
    if response.is_err_and(|error| error.is(reason::UNREACHABLE) || error.is(reason::DEADLINE_PASSED)) {
        let is_local = endpoints.starts_with("127.") || endpoints.starts_with("localhost");
        let help = if is_local { ". To start one: `remuda dev`" } else { "" };
        let place =
            if endpoints == DEFAULT_ENDPOINTS { "on this machine".to_owned() } else { format!("at {endpoints}") };
        streams::print_note(format_args!("remuda: no replica is responding {place}; still trying{help}"));
    }
}
