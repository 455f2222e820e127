//! Saved logins, which `remuda login` writes and the command line and all client libraries read.
//!
//! A login is the JSON file `remuda/clusters/NAME.json` in `$XDG_CONFIG_HOME` or `~/.config`. It has the fields
//! `endpoints`, `ca`, `token` and optionally `proxy`. Clients keep the replicas that they have learned next to it, in
//! `NAME.replicas`.
//!
//! # Invariants
//!
//! * A login is used only when it is selected by name. There is no default, so a command that is meant for a
//!   development cluster cannot reach production.
//! * A login's token is never combined with endpoints or a CA from another source.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use remuda_transport::{Dialer, ProxyUrl, TlsError};
use remuda_wire::token::AccessToken;
use serde_json::{Value, json};

use crate::builder::ClientBuilder;
use crate::client::Client;
use crate::endpoints::is_empty_list;
use crate::error::Error;

/// The longest invalid name that an error message repeats. A longer one may be a secret passed by mistake.
const MAX_QUOTED_NAME_BYTES: usize = 63;

/// The endpoints, CA and access token with which to connect to one cluster.
///
/// # Examples
///
/// ```no_run
/// # fn example() -> Result<(), remuda_client::Error> {
/// let client = remuda_client::Login::load("prod")?.builder().build()?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, Eq)]
pub struct Login {
    endpoints: Vec<String>,
    ca: String,
    token: AccessToken,
    proxy: Option<ProxyUrl>,
    /// The file for the cluster's current replicas, if this login was loaded from a file.
    replicas_file: Option<PathBuf>,
}

impl PartialEq for Login {
    fn eq(&self, other: &Self) -> bool {
        self.endpoints == other.endpoints
            && self.ca == other.ca
            && self.token == other.token
            && self.proxy == other.proxy
    }
}

impl Login {
    /// The environment variable that selects a saved login.
    pub const VARIABLE: &str = "REMUDA_CLUSTER";
    /// The environment variable that names an HTTP proxy. It overrides the proxy of a saved login.
    pub const PROXY_VARIABLE: &str = "REMUDA_PROXY";
    /// The environment variables that describe a connection without a login, and so conflict with [`Self::VARIABLE`].
    pub const CONFLICTING_VARIABLES: [&str; 4] =
        ["REMUDA_ENDPOINTS", "REMUDA_CACERT", "REMUDA_TOKEN_FILE", "REMUDA_TOKEN"];

    /// Creates a login from the replicas' client endpoints, the CA certificates as PEM, and an access token.
    pub fn new(endpoints: Vec<String>, ca: String, token: AccessToken) -> Self {
        Self { endpoints, ca, token, proxy: None, replicas_file: None }
    }

    /// Replaces the login's HTTP proxy, or removes it if `url` is `None`. See [`ClientBuilder::proxy`].
    #[must_use]
    pub fn with_proxy(self, url: Option<&str>) -> Self {
        Self { proxy: url.map(|url| url.to_owned().into()), ..self }
    }

    /// Reads the login that `remuda login` saved as `name`.
    ///
    /// # Errors
    /// Returns `INVALID_FIELD` if there is no such login or its file is damaged.
    pub fn load(name: &str) -> Result<Self, Error> {
        let path = Self::path(name)?;
        let replicas_file = Some(Self::replicas_path(name)?);
        match std::fs::read(&path) {
            Ok(bytes) => Self::from_json(&bytes).map(|login| Self { replicas_file, ..login }).ok_or_else(|| {
                let path = path.display();
                Error::invalid(format!("{path} is damaged: run `remuda login {name}` again with an invite"))
            }),
            Err(error) if error.kind() == ErrorKind::NotFound => {
                let names = Self::saved_names();
                let saved = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
                Err(Error::invalid(format!(
                    "there is no saved login named {name} (saved logins: {saved}): run `remuda login {name}` with an \
                     invite"
                )))
            }
            Err(error) => Err(Error::invalid(format!("cannot read {}: {error}", path.display()))),
        }
    }

    /// Reads the login that `REMUDA_CLUSTER` selects. Returns `None` if that variable is unset or empty.
    /// `REMUDA_PROXY` overrides the login's proxy.
    ///
    /// # Errors
    /// Returns the same errors as [`Login::load`]. Also fails if one of the [`Self::CONFLICTING_VARIABLES`] is set,
    /// because it is then unclear which cluster or account the user means.
    pub fn from_env() -> Result<Option<Self>, Error> {
        let Some(name) = Self::name_from_env() else { return Ok(None) };
        match Self::CONFLICTING_VARIABLES.into_iter().find(|other| variable(other).is_some()) {
            Some(other) => {
                Err(Error::invalid(format!("both {} and {other} are set: unset one of them", Self::VARIABLE)))
            }
            None => {
                let login = Self::load(&name)?;
                let proxy = variable(Self::PROXY_VARIABLE).map(ProxyUrl::from).or(login.proxy);
                Ok(Some(Self { proxy, ..login }))
            }
        }
    }

    /// Returns the value of `REMUDA_CLUSTER`, or `None` if it is unset or empty.
    pub fn name_from_env() -> Option<String> {
        variable(Self::VARIABLE)
    }

    /// Returns the names of all saved logins, sorted.
    pub fn saved_names() -> Vec<String> {
        let entries = logins_directory().ok().and_then(|directory| std::fs::read_dir(directory).ok());
        let files = entries.into_iter().flatten().flatten().filter_map(|entry| entry.file_name().into_string().ok());
        let mut names: Vec<String> = files.filter_map(|file| Some(file.strip_suffix(".json")?.to_owned())).collect();
        names.retain(|name| remuda_wire::name::is_id(name));
        names.sort();
        names
    }

    /// Returns the path of the file for the login `name`, whether or not it exists.
    ///
    /// # Errors
    /// Returns `INVALID_FIELD` if the name is invalid or the user has no home directory.
    pub fn path(name: &str) -> Result<PathBuf, Error> {
        if !remuda_wire::name::is_id(name) {
            let given = if name.len() <= MAX_QUOTED_NAME_BYTES { format!(", not {name:?}") } else { String::new() };
            return Err(Error::invalid(format!(
                "a cluster's name must be 1 to 63 lowercase letters, digits and dashes and start with a letter, such \
                 as prod{given}"
            )));
        }
        Ok(logins_directory()?.join(format!("{name}.json")))
    }

    /// Returns the path of the file in which the clients of the login `name` keep the cluster's current replicas.
    ///
    /// # Errors
    /// Returns the same errors as [`Login::path`].
    pub fn replicas_path(name: &str) -> Result<PathBuf, Error> {
        Ok(Self::path(name)?.with_extension("replicas"))
    }

    /// Parses the contents of a login file. Returns `None` if they are invalid.
    pub fn from_json(bytes: &[u8]) -> Option<Self> {
        let value: Value = serde_json::from_slice(bytes).ok()?;
        let endpoints = value["endpoints"].as_array()?.iter().map(|endpoint| Some(endpoint.as_str()?.to_owned()));
        Some(Self {
            endpoints: endpoints.collect::<Option<_>>()?,
            ca: value["ca"].as_str()?.to_owned(),
            token: AccessToken::parse(value["token"].as_str()?).ok()?,
            proxy: match &value["proxy"] {
                Value::Null => None,
                url => Some(url.as_str()?.to_owned().into()),
            },
            replicas_file: None,
        })
    }

    /// Returns the contents of a login file. They include the access token and the proxy's password.
    pub fn to_json(&self) -> String {
        let mut value = json!({"endpoints": self.endpoints, "ca": self.ca, "token": self.token.text()});
        if let Some(url) = self.proxy() {
            value["proxy"] = url.into();
        }
        value.to_string()
    }

    /// Returns a builder for a client that uses this login. The client reloads the CAs of a saved login when they change.
    pub fn builder(&self) -> ClientBuilder {
        let builder = Client::builder(&self.endpoints).credentials_of(self);
        let builder = self.proxy().into_iter().fold(builder, ClientBuilder::proxy);
        self.replicas_file.iter().fold(builder, ClientBuilder::replicas_file)
    }

    /// Returns a dialer that trusts the login's CAs. It follows the login's file, unless that is replaced by a login
    /// for another cluster.
    pub(crate) fn dialer(&self) -> Result<Dialer, TlsError> {
        let original = self.clone();
        let extract = move |bytes: &[u8]| {
            let saved = Self::from_json(bytes)?;
            let shares_endpoint = saved.endpoints.iter().any(|endpoint| original.endpoints.contains(endpoint));
            (shares_endpoint || saved.ca.contains(original.ca.trim())).then_some(saved.ca)
        };

        let path = self.replicas_file.as_ref().map(|file| file.with_extension("json"));
        let reloading = path.and_then(|path| Dialer::trusting_embedded(&path, extract).ok());
        reloading.map_or_else(|| Dialer::trusting_text(Path::new("the CA"), &self.ca), Ok)
    }

    /// Returns the client endpoints of the cluster's replicas.
    pub fn endpoints(&self) -> &[String] {
        &self.endpoints
    }

    /// Returns the cluster's CA certificates, as PEM.
    pub fn ca(&self) -> &str {
        &self.ca
    }

    /// Returns the URL of the login's HTTP proxy, including any password.
    pub fn proxy(&self) -> Option<&str> {
        self.proxy.as_ref().map(ProxyUrl::expose)
    }

    /// Returns the access token.
    pub fn token(&self) -> &AccessToken {
        &self.token
    }
}

/// Returns the value of an environment variable, or `None` if it is unset, empty or a list without entries.
fn variable(name: &str) -> Option<String> {
    remuda_wire::variables::read_text(name).filter(|value| !is_empty_list(value))
}

/// Returns the directory of saved logins. The `etcetera` crate is not used for XDG directories, because it needs a home
/// directory even if the variable is set, and keeps the quotes and carriage returns that env files leave in values.
fn logins_directory() -> Result<PathBuf, Error> {
    let configured =
        remuda_wire::variables::read("XDG_CONFIG_HOME").map(PathBuf::from).filter(|path| path.is_absolute());
    let default = || Some(std::env::home_dir().filter(|home| home.is_absolute())?.join(".config"));
    let directory = configured.or_else(default);
    let directory = directory.ok_or_else(|| Error::invalid("saved logins need HOME or XDG_CONFIG_HOME to be set"))?;
    Ok(directory.join("remuda").join("clusters"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn login_round_trips_and_hides_its_token_in_debug_output() {
        let login = Login::new(vec!["a:1".to_owned()], "PEM\n".to_owned(), AccessToken::new("me".into(), [7; 32]));
        let text = login.to_json();
        assert_eq!(Login::from_json(text.as_bytes()).as_ref(), Some(&login));
        assert!(!format!("{login:?}").contains("0707"));
        for damaged in [&text[..text.len() - 1], "[]", "{}", &text.replace("remuda_", "")] {
            assert_eq!(Login::from_json(damaged.as_bytes()), None, "{damaged}");
        }
    }

    #[test]
    fn proxy_is_saved_only_if_set_and_is_hidden_in_debug_output() {
        let login = Login::new(vec!["a:1".to_owned()], "PEM\n".to_owned(), AccessToken::new("me".into(), [7; 32]));
        assert!(!login.to_json().contains("proxy"));

        let login = login.with_proxy(Some("http://ann:hunter2@proxy.invalid:3128"));
        assert_eq!(Login::from_json(login.to_json().as_bytes()).as_ref(), Some(&login));
        assert!(!format!("{login:?}").contains("hunter2"));
    }

    #[test]
    fn names_cannot_leave_the_directory_and_secrets_are_not_repeated() {
        for name in ["", "../prod", "/etc/passwd", "10.0.0.1"] {
            assert!(Login::path(name).is_err_and(|error| error.message().contains("such as prod")), "{name}");
        }
        let token = AccessToken::new("me".into(), [7; 32]).text();
        assert!(Login::path(&token).is_err_and(|error| !error.message().contains("0707")));
    }
}
