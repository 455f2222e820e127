//! Reading a job's commands and output by its name, through whatever happens meanwhile: a visit that ends, an agent that restarts.
//!
//! Never here: what becomes of the output.

use std::time::Duration;

use remuda_client::jobs::Logs;
use remuda_client::{Client, Error, LeaseKey, reason};
use remuda_wire::agent::v1::{ListCommandsResponse, ReadOutputResponse};
use remuda_wire::reasons;
use remuda_wire::v1::{GetJobRequest, Job, job::State};
use tokio::time::Instant;

use crate::cells::short_name;
use crate::failure::Failure;
use crate::jobs::find::{self, JobEntry};
use crate::jobs::{self, keys};
use crate::terminal::StatusLine;
use crate::waiting;
use crate::workers::actor;

/// Between two looks at a job that waits, or at a host that does not answer.
const LOOK: Duration = Duration::from_millis(500);
/// How long a host may be silent, unless somebody waits for a job that still runs there: an agent restarts in less.
const SILENCE: Duration = Duration::from_secs(5);

/// A job, and what opens it.
pub(super) struct Reader {
    client: Client,
    pub(super) key: LeaseKey,
    logs: Option<Logs>,
    /// Whether to wait for as long as the job lasts.
    follows: bool,
    is_lost: bool,
}

impl Reader {
    /// The job of this name, or the caller's last. With `follows` one that waits is waited for.
    pub(super) async fn find(client: Client, name: Option<&str>, follows: bool) -> Result<Self, Failure> {
        let key = match name {
            None => keys::last(&client, None).await?.ok_or_else(|| {
                Failure::NotFound(
                    "you have started no job from here lately; `remuda jobs` has the names of others".into(),
                )
            })?,
            Some(name) => match leased(&client, name, follows).await {
                Ok(job) => keys::open(&client, &job, false).await?,
                // The cluster forgets early under much load, and notes no ends before its upgrade is finished.
                Err(unknown @ Failure::NotFound(_)) => keys::last(&client, Some(name)).await?.ok_or(unknown)?,
                Err(failure) => return Err(failure),
            },
        };
        Ok(Self { client, key, logs: None, follows, is_lost: false })
    }

    /// How the job stands, if the cluster says.
    pub(super) async fn job(&self) -> Option<Job> {
        let request = GetJobRequest { worker: self.key.worker.to_string(), epoch: self.key.epoch, read: None };
        self.client.ask(request).await.ok()?.job
    }

    /// Whether a call has failed since the job has gone with its host.
    pub(super) fn is_lost(&self) -> bool {
        self.is_lost
    }

    pub(super) async fn commands(&mut self) -> Result<ListCommandsResponse, Failure> {
        self.call(async |logs| logs.commands().await).await
    }

    pub(super) async fn read(
        &mut self,
        id: &str,
        offsets: [u64; 2],
        wait: bool,
    ) -> Result<ReadOutputResponse, Failure> {
        self.call(async |logs| logs.read(id, offsets, wait).await).await
    }

    async fn call<T>(&mut self, call: impl AsyncFn(&Logs) -> Result<T, Error>) -> Result<T, Failure> {
        let (mut line, mut since, mut is_renewed) = (StatusLine::default(), None, false);
        loop {
            let logs = self.logs.take().map_or_else(|| Logs::new(&self.key), Ok);
            let answer = match logs {
                Ok(logs) => call(self.logs.insert(logs)).await,
                Err(error) => Err(error),
            };
            match answer {
                Err(error) if error.is(reasons::VISIT_ENDED.name) && !is_renewed => {
                    self.key = self.client.visit(&self.key.worker, self.key.epoch, false, &actor()).await?;
                    (self.logs, is_renewed) = (None, true);
                    continue;
                }
                Err(error) if error.is(reason::UNREACHABLE) => self.logs = None,
                answer => return Ok(answer?),
            }
            let (job, since) = (self.job().await, *since.get_or_insert_with(Instant::now));
            let host = job.as_ref().map(|job| job.host.clone()).filter(|host| !host.is_empty());
            let host = host.unwrap_or_else(|| format!("the host of {}", short_name(self.key.worker.as_str())));
            let ended = job.as_ref().filter(|job| job.state() != State::Running);
            if since.elapsed() > SILENCE && (!self.follows || ended.is_some()) {
                self.is_lost = ended.is_some_and(|job| job.state() == State::Lost);
                let how = ended.map(|job| format!("; {}", jobs::describe_ending(job))).unwrap_or_default();
                let message = format!("{host} has the output, and does not answer{how}");
                return Err(Error::own(
                    reason::UNREACHABLE,
                    tonic::Code::Unavailable,
                    remuda_client::Outcome::Absent,
                    message,
                )
                .into());
            }
            line.show(&format!("{host} has not answered for {}s", since.elapsed().as_secs()));
            if let Some(job) = job {
                self.key.execution_endpoint = job.execution_endpoint;
            }
            tokio::time::sleep(LOOK).await;
        }
    }
}

/// The job that a name means, once it has or had a worker.
async fn leased(client: &Client, name: &str, waits: bool) -> Result<Job, Failure> {
    let (mut line, mut waited_since) = (StatusLine::default(), 0);
    loop {
        match find::find_by_name(client, name, "").await?.swap_remove(0) {
            // Tokens grow with time: this one is an earlier job of the name.
            JobEntry::Leased(job, _) if job.epoch < waited_since => {
                return Err(Failure::other(format!("{name} no longer waits, and got no worker")));
            }
            JobEntry::Leased(job, _) => return Ok(job),
            JobEntry::Waiting(waiter) => {
                let says = format!("{name} waits for a worker of {}: {}", short_name(&waiter.pool), waiting::why(&waiter));
                if !waits {
                    return Err(Failure::other(says));
                }
                line.show(&says);
                waited_since = waiter.waiter;
            }
        }
        tokio::time::sleep(LOOK).await;
    }
}
