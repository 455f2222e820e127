//! Finds the registry logins that Docker and Podman have stored, as containers-auth.json(5) and the manual of
//! `docker login` describe them. The Python client follows the same rules, and both are tested against
//! `src/clients/registry_logins.json`.
//!
//! # Invariants
//!
//! * A login for a namespace, such as `quay.io/team`, is used only for the repositories in that namespace.

use std::cmp::Reverse;
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

use docker_credential::{CredentialRetrievalError, DockerCredential};
use remuda_wire::image::{DOCKER_HUB, ImageName};
use serde_json::{Value, json};

use crate::error::Error;

/// The names of Docker Hub that credential helpers may know. `docker login` uses the first, and Podman the second.
const DOCKER_HUB_NAMES: [&str; 4] =
    ["https://index.docker.io/v1/", DOCKER_HUB, "index.docker.io", "registry-1.docker.io"];
/// The user name with which credential helpers mark a password as an identity token. Agents understand it too.
const IDENTITY_TOKEN_USER: &str = "<token>";
/// The file of early Docker releases, which holds just the entries of `auths`.
const LEGACY_FILE: &str = ".dockercfg";

/// A login for a container registry. Its `Debug` output omits the password.
#[derive(Clone, PartialEq, Eq)]
pub struct RegistryLogin {
    /// The user name, or `<token>` if the password is an identity token.
    pub username: String,
    /// The password or access token.
    pub password: String,
}

impl fmt::Debug for RegistryLogin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RegistryLogin").field("username", &self.username).finish_non_exhaustive()
    }
}

impl RegistryLogin {
    /// Returns the login for an image that `docker login` or `podman login` has stored for this user. This may run a
    /// credential helper, and blocks until that exits.
    ///
    /// # Errors
    /// Returns `INVALID_FIELD` if there is no such login, or if it cannot be read.
    pub fn stored_for(image: &ImageName) -> Result<Self, Error> {
        Self::stored_in_environment(image, |name| match name {
            "HOME" => std::env::home_dir(),
            name => remuda_wire::variables::read(name).map(PathBuf::from),
        })
    }

    fn stored_in_environment(image: &ImageName, variable: impl Fn(&str) -> Option<PathBuf>) -> Result<Self, Error> {
        let (registry, repository) = (image.registry(), image.repository());
        let mut files = default_files(&variable);
        // The login for the narrowest namespace wins, whichever file has it.
        files.sort_by_cached_key(|file| {
            Reverse(
                read_config(file)
                    .ok()
                    .and_then(|config| Some(best_entry(&config, registry, repository)?.0))
                    .unwrap_or(0),
            )
        });
        for file in variable("REGISTRY_AUTH_FILE").into_iter().chain(files).filter(|file| file.exists()) {
            if let Some(login) = Self::from_file(&file, image)? {
                return Ok(login);
            }
        }
        Err(Error::invalid(format!("there is no stored login for {registry}: run `docker login {registry}`")))
    }

    /// Reads the login for an image from a file in the format of Docker's `config.json` or Podman's `auth.json`.
    /// Returns `None` if the file has none. This may run a credential helper, and blocks until that exits.
    ///
    /// # Errors
    /// Returns `INVALID_FIELD` if the file is unreadable or malformed, or if its credential helper fails.
    pub fn from_file(file: &Path, image: &ImageName) -> Result<Option<Self>, Error> {
        Self::from_file_for_repository(file, image.registry(), image.repository())
    }

    /// Reads a login like [`Self::from_file`], for a repository of the registry `HOST[:PORT]`.
    ///
    /// # Errors
    /// Returns `INVALID_FIELD` if the file is unreadable or malformed, or if its credential helper fails.
    pub fn from_file_for_repository(file: &Path, registry: &str, repository: &str) -> Result<Option<Self>, Error> {
        read_config(file).and_then(|config| login_in(&config, &normalize_host(registry), repository)).map_err(|why| {
            Error::invalid(format!("cannot read the login for {registry} from {}: {why}", file.display()))
        })
    }
}

/// Returns the files in which Docker and Podman keep logins, in the order of their precedence.
fn default_files(variable: impl Fn(&str) -> Option<PathBuf>) -> Vec<PathBuf> {
    let in_home = |path: &str| Some(variable("HOME")?.join(path));
    let without_runtime_directory = || format!("/run/containers/{}", rustix::process::getuid().as_raw()).into();
    let runtime = variable("XDG_RUNTIME_DIR").map_or_else(without_runtime_directory, |it| it.join("containers"));
    let files = [
        variable("DOCKER_CONFIG").or_else(|| in_home(".docker")).map(|it| it.join("config.json")),
        Some(runtime.join("auth.json")),
        variable("XDG_CONFIG_HOME").or_else(|| in_home(".config")).map(|it| it.join("containers/auth.json")),
        in_home(LEGACY_FILE),
    ];
    files.into_iter().flatten().collect()
}

fn read_config(file: &Path) -> io::Result<Value> {
    let text = std::fs::read(file)?;
    let text = if text.trim_ascii().is_empty() { b"{}" } else { &text[..] };
    let config: Value = serde_json::from_slice(text)?;
    let config = if file.ends_with(LEGACY_FILE) { json!({"auths": config}) } else { config };
    let is_valid = config.is_object() && (config["auths"].is_object() || config["auths"].is_null());
    is_valid.then_some(config).ok_or_else(|| io::Error::other("it is not in the format that `docker login` writes"))
}

fn login_in(config: &Value, registry: &str, repository: &str) -> io::Result<Option<RegistryLogin>> {
    let names = if registry == DOCKER_HUB { &DOCKER_HUB_NAMES[..] } else { &[registry] };
    let ask_helper = |helper: &str| {
        let mut logins = names.iter().map(|name| decode(&json!({"credsStore": helper}), name));
        logins.find_map(Result::transpose).transpose()
    };
    if let Some(helper) = names.iter().find_map(|name| text(&config["credHelpers"][name])) {
        return ask_helper(helper);
    }
    match best_entry(config, registry, repository) {
        Some((_, entry)) => {
            // An empty field would hide the others.
            let field = |name| (name, text(&entry[name]).map_or(Value::Null, Value::from));
            let entry = Value::from_iter(["auth", "username", "password", "identitytoken"].map(field));
            decode(&json!({"auths": {registry: entry}}), registry)
        }
        None => text(&config["credsStore"]).map_or(Ok(None), ask_helper),
    }
}

/// Finds the login for a repository in the `auths` section of a Docker configuration. Returns the entry for the
/// narrowest namespace that contains the repository, and the length of that namespace. If several keys name the same
/// registry, the form that `docker login` writes wins.
fn best_entry<'a>(config: &'a Value, registry: &str, repository: &str) -> Option<(usize, &'a Value)> {
    let matching = config["auths"].as_object()?.iter().filter_map(|(key, entry)| {
        let (is_url, location) = key.split_once("://").map_or((false, key.as_str()), |(_, rest)| (true, rest));
        let (host, path) = location.split_once('/').unwrap_or((location, ""));
        // The path of a URL is that of the API, as in `https://index.docker.io/v1/`.
        let namespace = if is_url { "" } else { path.trim_end_matches('/') };
        let is_inside = namespace.is_empty() || format!("{repository}/").starts_with(&format!("{namespace}/"));
        let has_login = ["auth", "username", "identitytoken"].iter().any(|field| text(&entry[field]).is_some());
        let is_usual = key == DOCKER_HUB_NAMES[0] || (key == registry && registry != DOCKER_HUB);
        (normalize_host(host) == registry && is_inside && has_login)
            .then_some(((namespace.len(), is_usual, key), entry))
    });
    matching.max_by_key(|(rank, _)| *rank).map(|((length, ..), entry)| (length, entry))
}

/// Returns the login for the container registry `name` from the Docker configuration `config`, or `None` if it has
/// none. `config` must contain at most one stored login or credential helper.
fn decode(config: &Value, name: &str) -> io::Result<Option<RegistryLogin>> {
    let (username, password) = match docker_credential::get_credential_from_reader(config.to_string().as_bytes(), name)
    {
        Ok(DockerCredential::UsernamePassword(username, password)) => (username, password),
        Ok(DockerCredential::IdentityToken(token)) => (IDENTITY_TOKEN_USER.to_owned(), token),
        Err(CredentialRetrievalError::NoCredentialConfigured) => return Ok(None),
        Err(CredentialRetrievalError::HelperFailure { stdout, .. }) if stdout.contains("not found") => return Ok(None),
        // The helper's standard output could contain a secret.
        Err(CredentialRetrievalError::HelperFailure { helper, stderr, .. }) => {
            return Err(io::Error::other(format!("its credential helper `{helper}` failed: {}", stderr.trim())));
        }
        Err(error) => return Err(io::Error::other(error)),
    };
    Ok((!username.is_empty() || !password.is_empty()).then_some(RegistryLogin { username, password }))
}

fn normalize_host(host: &str) -> String {
    let host = host.to_ascii_lowercase();
    if DOCKER_HUB_NAMES.contains(&host.as_str()) { DOCKER_HUB.to_owned() } else { host }
}

/// Returns the text of a JSON value, or `None` if it is empty or not a string.
fn text(value: &Value) -> Option<&str> {
    value.as_str().filter(|text| !text.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_logins_of_docker_and_podman() {
        let cases: Vec<Value> = serde_json::from_str(include_str!("../../../clients/registry_logins.json")).unwrap();
        for case in &cases {
            let home = tempfile::tempdir().unwrap();
            for (name, contents) in case["files"].as_object().unwrap() {
                let file = home.path().join(name);
                std::fs::create_dir_all(file.parent().unwrap()).unwrap();
                std::fs::write(file, contents.as_str().map_or_else(|| contents.to_string(), str::to_owned)).unwrap();
            }
            let variable = |name: &str| match name {
                "HOME" => Some(home.path().to_owned()),
                "XDG_RUNTIME_DIR" => Some(home.path().join("run")),
                name => case["env"][name].as_str().map(|path| home.path().join(path)),
            };
            for (image, expected) in case["logins"].as_object().unwrap() {
                let found = match RegistryLogin::stored_in_environment(&image.parse().unwrap(), variable) {
                    Ok(login) => format!("{}:{}", login.username, login.password),
                    Err(error) => error.message().split(" login").next().unwrap().to_owned(),
                };
                assert_eq!(found, *expected, "{}: {image}", case["name"]);
            }
        }
    }

    #[test]
    fn podmans_file_is_found_without_a_runtime_directory() {
        let expected = format!("/run/containers/{}/auth.json", rustix::process::getuid().as_raw());
        assert_eq!(default_files(|_| None), [PathBuf::from(expected)]);
    }

    #[test]
    fn debug_output_omits_the_password() {
        let login = RegistryLogin { username: "ann".to_owned(), password: "secret".to_owned() };
        assert!(!format!("{login:?}").contains("secret"));
    }
}
