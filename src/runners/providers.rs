//! The supported CI systems. Each module implements the `CiSystem` trait and adds a constructor to [`Provider`], which
//! hides which one is in use, so that the trait and its types stay private to this crate.

mod buildkite;
mod command;
mod gitea;
mod github;

use remuda_client::Client;
use tokio_util::sync::CancellationToken;

use crate::engine::AutoscalingEngine;
use crate::error::Error;
use crate::frontend::Frontend;
use crate::settings::EngineSettings;
use crate::source::{CiSystem, RunnerProgram};

/// A configured CI system. Creating one validates its settings and loads its token, but does not contact its server.
pub struct Provider(AnyCiSystem);

enum AnyCiSystem {
    Gitea(Box<gitea::Gitea>),
    Github(Box<github::Github>),
    Buildkite(Box<buildkite::Buildkite>),
    Command(Box<command::CommandProvider>),
}

/// Evaluates `$body` with `$source` bound to whichever CI system `$any` holds.
macro_rules! with_source {
    ($any:expr, $source:ident => $body:expr) => {
        match $any {
            AnyCiSystem::Gitea($source) => $body,
            AnyCiSystem::Github($source) => $body,
            AnyCiSystem::Buildkite($source) => $body,
            AnyCiSystem::Command($source) => $body,
        }
    };
}

impl Provider {
    /// Describes the CI system's runner program.
    pub fn program(&self) -> RunnerProgram {
        with_source!(&self.0, source => source.program())
    }

    /// Verifies the CI server's URL and token, and returns a description of the jobs that would be run.
    pub async fn connect(&self) -> Result<String, Error> {
        Ok(with_source!(&self.0, source => source.connect().await.map(|()| source.describe_jobs()))?)
    }

    /// Runs the CI system's jobs on leased workers until `stop` is cancelled.
    ///
    /// # Errors
    /// Fails if the state directory or the admin address is unusable, or if the server rejects the engine at startup.
    /// Later failures are logged and retried.
    pub async fn run<F: Frontend>(
        self,
        client: Client,
        settings: EngineSettings,
        stop: &CancellationToken,
    ) -> Result<(), Error> {
        with_source!(self.0, source => AutoscalingEngine::<_, F>::new(client, *source, settings).await?.run(stop).await)
    }
}
