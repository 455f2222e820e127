//! Chooses the fresh root in which a lease's commands run: a container image, no network, or both.
//!
//! # Invariants
//!
//! * A registry login is only sent to an agent over TLS or the loopback interface.

use std::fmt;
use std::path::{Path, PathBuf};

use docker_credential::{CredentialRetrievalError, DockerCredential};
use remuda_wire::agent::v1::{self, PrepareRootRequest, PrepareRootResponse};
use remuda_wire::image::{DOCKER_HUB, ImageName};
use tonic::Code;

use super::lease_proof;
use crate::acquire::Acquire;
use crate::client::Client;
use crate::confidentiality::transport_is_private;
use crate::error::{Error, Outcome, reason};
use crate::lease::LeaseKey;

/// The job label by which the cluster prefers workers that recently ran the same image.
const IMAGE_LABEL: &str = "image";
/// The name under which `docker login` stores the login for Docker Hub.
const DOCKER_HUB_LOGIN_KEY: &str = "https://index.docker.io/v1/";

/// A login for a container registry. Its `Debug` output omits the password.
#[derive(Clone, PartialEq, Eq)]
pub struct RegistryLogin {
    /// The user name.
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
    /// Returns the login for an image's registry that `docker login` or `podman login` has stored for this user. This
    /// may run a credential helper, and blocks until that exits.
    ///
    /// # Errors
    /// Returns `INVALID_FIELD` if there is no such login, or if it cannot be read.
    pub fn stored_for(image: &ImageName) -> Result<Self, Error> {
        let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
        let docker = variable("DOCKER_CONFIG").or_else(|| Some(std::env::home_dir()?.join(".docker")));
        let files = [
            variable("REGISTRY_AUTH_FILE"),
            docker.map(|directory| directory.join("config.json")),
            variable("XDG_RUNTIME_DIR").map(|directory| directory.join("containers/auth.json")),
        ];
        for file in files.into_iter().flatten().filter(|file| file.exists()) {
            if let Some(login) = Self::from_file(&file, image)? {
                return Ok(login);
            }
        }
        Err(Error::invalid(format!("there is no stored login for {0}: run `docker login {0}`", image.registry())))
    }

    /// Reads the login for an image's registry from a file in the format of Docker's `config.json`. Returns `None` if
    /// the file has none. This may run a credential helper, and blocks until that exits.
    ///
    /// # Errors
    /// Returns `INVALID_FIELD` if the file is unreadable or malformed, or if its credential helper fails.
    pub fn from_file(file: &Path, image: &ImageName) -> Result<Option<Self>, Error> {
        let registry = image.registry();
        let invalid = |why: &dyn fmt::Display| {
            Error::invalid(format!("cannot read the login for {registry} from {}: {why}", file.display()))
        };
        let config = std::fs::read(file).map_err(|error| invalid(&error))?;
        for key in (registry == DOCKER_HUB).then_some(DOCKER_HUB_LOGIN_KEY).into_iter().chain([registry]) {
            match docker_credential::get_credential_from_reader(&config[..], key) {
                Ok(DockerCredential::UsernamePassword(username, password)) => {
                    return Ok(Some(Self { username, password }));
                }
                Ok(DockerCredential::IdentityToken(_)) => {
                    return Err(invalid(&"identity tokens are not supported; log in with a password or access token"));
                }
                Err(CredentialRetrievalError::NoCredentialConfigured) => {}
                Err(CredentialRetrievalError::HelperFailure { stdout, .. }) if stdout.contains("not found") => {}
                // The helper's standard output could contain a secret.
                Err(CredentialRetrievalError::HelperFailure { helper, stderr, .. }) => {
                    return Err(invalid(&format_args!("its credential helper `{helper}` failed: {}", stderr.trim())));
                }
                Err(error) => return Err(invalid(&error)),
            }
        }
        Ok(None)
    }
}

/// The ways in which a lease's fresh root differs from its pool's. Pass it to [`Client::prepare_root`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RootOptions {
    /// The container image, or `None` for the pool's own root.
    pub image: Option<ImageName>,
    /// The login for the image's registry, or `None` for anonymous access.
    pub login: Option<RegistryLogin>,
    /// Whether the job gets only a loopback interface.
    pub no_network: bool,
}

impl RootOptions {
    /// Runs the lease's commands in a container image, which the pool's `root.allowed_images` must admit.
    #[must_use]
    pub fn image(self, image: ImageName) -> Self {
        Self { image: Some(image), ..self }
    }

    /// Pulls the image with this login.
    #[must_use]
    pub fn login(self, login: RegistryLogin) -> Self {
        Self { login: Some(login), ..self }
    }

    /// Gives the lease's commands no network apart from a loopback interface.
    #[must_use]
    pub fn without_network(self) -> Self {
        Self { no_network: true, ..self }
    }
}

impl Acquire {
    /// Prefers a worker that recently ran this image, by setting the job label `image` unless it is already set. Call
    /// [`Client::prepare_root`] to run the lease's commands in the image.
    #[must_use]
    pub fn preferring_image(mut self, image: &ImageName) -> Self {
        self.job_labels.entry(IMAGE_LABEL.to_owned()).or_insert_with(|| image.label_value());
        self
    }
}

impl Client {
    /// Prepares the fresh root in which a lease's commands will run, pulling its image if the worker's host lacks it.
    /// Call this before the lease's first command. With the default options, it does nothing.
    ///
    /// `on_progress` receives each of the agent's responses, including the last, which is also returned.
    ///
    /// # Errors
    /// Fails with a reason that starts with `IMAGE_` if the image cannot be used, with `ROOT_UNAVAILABLE` if the pool
    /// has no fresh roots or a command has already started, and with `AGENT_TOO_OLD`. Return the worker after a failure.
    pub async fn prepare_root(
        &self,
        key: &LeaseKey,
        options: &RootOptions,
        mut on_progress: impl FnMut(&PrepareRootResponse),
    ) -> Result<PrepareRootResponse, Error> {
        if options.image.is_none() && !options.no_network {
            return Ok(PrepareRootResponse { ready: true, ..PrepareRootResponse::default() });
        }
        let execution = self.execution(key)?;
        let login = options.login.clone().filter(|_| options.image.is_some());
        let request = PrepareRootRequest {
            lease: Some(lease_proof(key)),
            image: options.image.as_ref().map(ImageName::to_string).unwrap_or_default(),
            login: login.map(|RegistryLogin { username, password }| v1::RegistryLogin { username, password }),
            no_network: options.no_network,
        };
        // The agent's endpoint can change between attempts, so it is checked for each one.
        let is_exposed = || request.login.is_some() && !transport_is_private(&execution.connection.lock().endpoint);
        loop {
            let response = execution.call(&request, async |mut agent, request| match is_exposed() {
                true => Ok(tonic::Response::new(None)),
                false => Ok(agent.prepare_root(request).await?.map(Some)),
            });
            let response = match response.await {
                Ok(Some(response)) => response,
                Ok(None) => {
                    let message = format!("the agent of {} has no TLS, so it gets no registry login", key.worker);
                    return Err(Error::invalid(message));
                }
                Err(error) if error.code() == Code::Unimplemented => {
                    let message = format!(
                        "the agent of {} runs an earlier release, which cannot choose a job's image or network",
                        key.worker
                    );
                    return Err(Error::own(reason::AGENT_TOO_OLD, Code::Unimplemented, Outcome::Absent, message));
                }
                Err(error) => return Err(error),
            };
            on_progress(&response);
            if response.ready {
                return Ok(response);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_the_logins_of_docker_and_podman() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let read = |key: &str, image: &str| {
            // The value is `ann:se:cret` in Base64.
            std::fs::write(&file, format!(r#"{{"auths": {{"{key}": {{"auth": "YW5uOnNlOmNyZXQ="}}}}}}"#)).unwrap();
            RegistryLogin::from_file(file.path(), &image.parse().unwrap()).unwrap()
        };
        let login = RegistryLogin { username: "ann".to_owned(), password: "se:cret".to_owned() };
        for (key, image) in [(DOCKER_HUB_LOGIN_KEY, "acme/ci"), ("docker.io", "acme/ci"), ("a.io:5000", "a.io:5000/ci")]
        {
            assert_eq!(read(key, image).as_ref(), Some(&login), "{key}");
        }
        assert_eq!(read("a.io:5000", "a.io/ci"), None);
        assert!(!format!("{login:?}").contains("cret"));
    }
}
