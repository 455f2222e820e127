//! Configures the fresh root (the root file system built for each job) in which a lease's commands run. A job can
//! choose a container image, turn off its network, or both.
//!
//! # Invariants
//!
//! * A registry login is only sent to an agent over TLS or the loopback interface.

mod logins;

use remuda_wire::agent::v1::{self, PrepareRootRequest, PrepareRootResponse};
use remuda_wire::image::ImageName;
use tonic::Code;

use super::lease_proof;
use crate::acquire::Acquire;
use crate::client::Client;
use crate::confidentiality::transport_is_private;
use crate::error::Error;
use crate::lease::LeaseKey;
pub use logins::RegistryLogin;

/// The job label by which the cluster prefers workers that recently ran the same image.
const IMAGE_LABEL: &str = "image";

/// The container image and network options of one lease, which override the pool's settings for the root file system
/// that is built for each job. Pass them to [`Client::prepare_root`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RootOptions {
    /// The container image, or `None` for the pool's default root file system.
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
    /// Prepares the root file system in which a lease's commands will run, pulling its image if the worker's host lacks
    /// it. Call this before the lease's first command. With the default options, it does nothing.
    ///
    /// `on_progress` receives each of the agent's responses, including the last, which is also returned.
    ///
    /// # Errors
    /// Fails with a reason that starts with `IMAGE_` if the image cannot be used, with `ROOT_UNAVAILABLE` if the pool
    /// has no fresh roots or a command has already started, and with `AGENT_TOO_OLD`. Return the worker after a
    /// failure.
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
                    return Err(Error::agent_too_old(&key.worker, "cannot choose a job's image or network"));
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
