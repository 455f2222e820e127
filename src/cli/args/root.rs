//! The options with which a command that leases a worker chooses the job's container image and network.

use clap::{Args, ValueEnum};
use remuda_client::execution::{RegistryLogin, RootOptions};
use remuda_wire::image::ImageName;

use crate::error::Failure;

// This is not a doc comment, because clap would use it as the command's description.
#[derive(Debug, Default, Args)]
pub(crate) struct RootArgs {
    /// Container image to run the job in, such as python:3.12. The pool's root.allowed_images setting must admit it.
    /// Hosted registries such as Docker Hub are experimental
    #[arg(long, value_name = "IMAGE")]
    pub(crate) image: Option<ImageName>,
    /// Pull the image with the login that `docker login` or `podman login` has stored on this machine. The worker's
    /// host uses it for this pull only
    #[arg(long, requires = "image")]
    registry_auth: bool,
    /// Restrict the job's network. The pool must have fresh roots
    #[arg(long, value_name = "MODE")]
    network: Option<NetworkArg>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum NetworkArg {
    /// Only a loopback interface
    None,
}

impl RootArgs {
    /// Returns `true` if any of the options was given.
    pub(crate) fn is_set(&self) -> bool {
        self.image.is_some() || self.network.is_some()
    }

    /// Returns the container image, registry login and network restriction for the job. Fails if `--registry-auth` was
    /// given and there is no stored login.
    pub(crate) fn options(&self) -> Result<RootOptions, Failure> {
        let login = self.image.as_ref().filter(|_| self.registry_auth).map(RegistryLogin::stored_for).transpose();
        let mut options = RootOptions::default();
        options.image.clone_from(&self.image);
        options.login = login.map_err(|error| Failure::File(format!("--registry-auth: {}", error.message())))?;
        options.no_network = self.network == Some(NetworkArg::None);
        Ok(options)
    }
}
