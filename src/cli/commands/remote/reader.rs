//! Reads a job's commands and output by job name. Requests access again when it expires, and retries while the agent
//! restarts.

use std::time::Duration;

use remuda_client::execution::DEFAULT_AGENT_TIMEOUT;
use remuda_client::jobs::Logs;
use remuda_client::{Client, Error, LeaseKey, reason};
use remuda_wire::agent::v1::{ListCommandsResponse, ReadOutputResponse};
use remuda_wire::execution_endpoint::OUTBOUND_ONLY_ADDRESS;
use remuda_wire::reasons;
use remuda_wire::v1::{GetJobRequest, Job, job::State};
use tokio::time::Instant;

use crate::commands::jobs::find::{self, JobEntry};
use crate::commands::jobs::{self, keys};
use crate::commands::worker::user_at_host;
use crate::error::Failure;
use crate::output::formatting::short_name;
use crate::output::streams::print_note;
use crate::output::terminal::StatusLine;
use crate::output::waiting;

/// The interval at which a waiting job or an unresponsive host is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long to retry in case an agent is merely restarting, or a rejected token is being replaced.
const RESTART_TIMEOUT: Duration = Duration::from_secs(5);
/// The time within which the cluster notices that an agent is down. If this process has never reached the agent by
/// then, but the cluster still sees it as connected, the network between this machine and the agent is at fault.
const FAILURE_DETECTION_DELAY: Duration = Duration::from_secs(10);
/// A lookup that takes this long has had to wait for the cluster.
const SLOW_LOOKUP: Duration = Duration::from_secs(2);
/// How long the local command that has just been granted a lease may take to store it.
const LEASE_FILE_TIMEOUT: Duration = Duration::from_secs(2);

/// A reader of one job's commands and output, holding the key that grants access to them.
pub(crate) struct JobReader {
    client: Client,
    pub(crate) key: LeaseKey,
    logs: Option<Logs>,
    /// Whether the reader waits for the job to end.
    follows: bool,
    is_lost: bool,
    has_responded: bool,
    /// Whether [`Self::read_in_order`] has reached the end of the output of the job's main command.
    pub(crate) has_read_main_command: bool,
}

impl JobReader {
    /// Creates a reader for the output of the job `name`, or of this shell's latest job if `name` is `None`. If
    /// `follows` is set and the job is still queued, waits for it to get a worker. Returns `None` if it never gets one.
    pub(crate) async fn find(client: Client, name: Option<&str>, follows: bool) -> Result<Option<Self>, Failure> {
        let wanted = match name {
            Some(name) => keys::WantedJob::Named(name.to_owned()),
            None => keys::find_default_job(&client).await?,
        };
        let is_named = matches!(wanted, keys::WantedJob::Named(_));

        let key = match wanted {
            keys::WantedJob::Leased(key) => key,
            keys::WantedJob::Named(name) => match find_leased_job(&client, &name, follows).await {
                Ok(None) => return Ok(None),
                Ok(Some(job)) => keys::obtain_job_access_key(&client, &require_output(job)?, false).await?,
                // Fall back to our own lease files. A busy cluster forgets finished jobs early, and records none until
                // its upgrade is finished.
                Err(unknown @ Failure::NotFound(_)) => keys::latest_own_lease(&client, &name).await?.ok_or(unknown)?,
                Err(failure) => return Err(failure),
            },
        };
        let reader = Self {
            client,
            key,
            logs: None,
            follows,
            is_lost: false,
            has_responded: false,
            has_read_main_command: false,
        };
        if !is_named {
            reader.job().await.map(require_output).transpose()?;
        }
        Ok(Some(reader))
    }

    /// Fetches the job's current record, or returns `None` if the cluster cannot provide it.
    pub(crate) async fn job(&self) -> Option<Job> {
        self.fetch_job().await.ok().flatten()
    }

    async fn fetch_job(&self) -> Result<Option<Job>, Error> {
        let request = GetJobRequest { worker: self.key.worker.to_string(), epoch: self.key.epoch, read: None };
        Ok(self.client.request(request).await?.job)
    }

    /// Returns `true` if a call failed because the job was lost together with its host.
    pub(crate) fn is_lost(&self) -> bool {
        self.is_lost
    }

    pub(crate) async fn commands(&mut self) -> Result<ListCommandsResponse, Failure> {
        self.call(async |logs| logs.commands().await).await
    }

    pub(crate) async fn read(
        &mut self,
        id: &str,
        offsets: [u64; 2],
        wait: bool,
    ) -> Result<ReadOutputResponse, Failure> {
        self.call(async |logs| logs.read(id, offsets, wait).await).await
    }

    pub(crate) async fn read_in_order(
        &mut self,
        id: &str,
        offsets: [u64; 2],
        wait: bool,
    ) -> Result<ReadOutputResponse, Failure> {
        let response = self.call(async |logs| logs.read_in_order(id, offsets, wait).await).await?;
        self.has_read_main_command |= id.is_empty() && response.ended;
        Ok(response)
    }

    /// Tells the agent that all output of the command `id` has been stored, so that its host need not keep it.
    pub(crate) async fn confirm_stored(&mut self, id: &str) {
        // The user has the output, and should not wait for a host that falls silent now.
        self.client = self.client.with_host_timeout(RESTART_TIMEOUT);
        self.follows = false;
        if let Err(failure) = self.call(async |logs| logs.confirm_stored(id).await).await
            && failure.reason() != Some(reasons::OUTPUT_NOT_KEPT.name)
        {
            print_note(format_args!("warning: cannot mark the job as read: {}", failure.message()));
        }
    }

    /// Returns how long to wait for a silent host, given the state in which the job has `ended`, if it has. `None`
    /// means until the cluster ends the job, which is how a running job is followed unless the user sets a limit.
    fn silence_limit(&self, ended: Option<State>) -> Option<Duration> {
        let chosen = self.client.host_timeout();
        match ended {
            None if self.follows => chosen,
            // The cluster has given up on the host, so the waiting is over.
            Some(State::Lost) => Some(RESTART_TIMEOUT),
            None | Some(_) => chosen.or(Some(DEFAULT_AGENT_TIMEOUT)),
        }
    }

    async fn call<T>(&mut self, call: impl AsyncFn(&Logs) -> Result<T, Error>) -> Result<T, Failure> {
        let mut line = StatusLine::default();
        let mut since = None;
        let mut disconnected_at = None;
        let mut cluster_silent_at = None;
        let mut is_renewed = false;
        let mut has_warned = false;

        loop {
            let logs = self.logs.take().map_or_else(|| self.client.logs(&self.key).map(Logs::with_confirmation), Ok);
            let answer = match logs {
                Ok(logs) => call(self.logs.insert(logs)).await,
                Err(error) => Err(error),
            };
            let cause = match answer {
                Err(error) if error.is(reasons::VISIT_ENDED.name) && !is_renewed => {
                    self.key = self.client.visit(&self.key.worker, self.key.epoch, false, &user_at_host()).await?;
                    (self.logs, is_renewed) = (None, true);
                    continue;
                }
                Err(error) if error.is(reason::UNREACHABLE) => error,
                answer => {
                    self.has_responded = true;
                    return Ok(answer?);
                }
            };

            self.logs = None;
            let since = *since.get_or_insert_with(Instant::now);
            let is_rejected =
                |error: &Error| error.is(reasons::TOKEN_UNKNOWN.name) || error.is(reasons::TOKEN_EXPIRED.name);
            let asked_at = Instant::now();
            let fetched = self.fetch_job().await;
            // The host may be reachable only through the cluster, so a follower does not count the cluster's outages.
            let was_cluster_silent =
                fetched.as_ref().is_err_and(Error::is_transient) || asked_at.elapsed() > SLOW_LOOKUP;
            if was_cluster_silent && self.follows && self.has_responded {
                cluster_silent_at = Some(Instant::now());
            }

            let job = match fetched {
                // No replica relays for a rejected token. The delay leaves time to replace the token's file.
                Err(error) if is_rejected(&error) && since.elapsed() > RESTART_TIMEOUT => {
                    return Err(error.into());
                }
                job => job.ok().flatten(),
            };
            if let Some(job) = job.as_ref().filter(|job| job.host_deleted) {
                self.is_lost = job.state() == State::Lost;
                return Err(host_deleted_error(job));
            }

            let host = job.as_ref().map(|job| job.host.clone()).filter(|host| !host.is_empty());
            let host = host.unwrap_or_else(|| format!("the host of {}", short_name(self.key.worker.as_str())));
            let ended = job.as_ref().filter(|job| job.state() != State::Running);
            if job.as_ref().is_none_or(|job| job.execution_endpoint.is_empty()) {
                disconnected_at = Some(Instant::now());
            }
            let connected_for = disconnected_at.unwrap_or(since).elapsed();
            let has_no_route = !self.has_responded && connected_for > FAILURE_DETECTION_DELAY;

            let limit = self.silence_limit(ended.map(Job::state));
            if has_no_route || limit.is_some_and(|limit| cluster_silent_at.unwrap_or(since).elapsed() > limit) {
                self.is_lost = ended.is_some_and(|job| job.state() == State::Lost);
                let how = ended.map(|job| format!("; {}", jobs::describe_job_ending(job))).unwrap_or_default();
                if !self.is_lost && cause.fact("agent_address").is_some() {
                    return Err(cause.into());
                }
                let message = format!("{host} has the output but does not answer{how}");
                return Err(Error::agent_unreachable(message).into());
            }

            let address = cause.fact("agent_address").filter(|address| *address != OUTBOUND_ONLY_ADDRESS);
            let address = address.map(|address| format!(" at {address}")).unwrap_or_default();
            line.show(&format!("{host} has not answered{address} for {}s", since.elapsed().as_secs()));
            if since.elapsed() > FAILURE_DETECTION_DELAY && !std::mem::replace(&mut has_warned, true) {
                print_note(format_args!("remuda: waiting for {host}, which is silent; --host-timeout limits the wait"));
            }
            if let Some(job) = job {
                self.key.execution_endpoint = job.execution_endpoint;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Resolves a name to a job that has or had a worker. If the job is still queued, waits if `waits` is set and fails
/// otherwise. Returns `None` if the job leaves the queue without a worker.
async fn find_leased_job(client: &Client, name: &str, waits: bool) -> Result<Option<Job>, Failure> {
    let mut entry = find::find_jobs_by_name(client, name, "").await?.swap_remove(0);
    if let JobEntry::Leased(job, _) = entry {
        return Ok(Some(job));
    }

    // Other jobs may take the same name during the wait.
    let identity = entry.unambiguous_name();
    let mut line = StatusLine::default();
    let job = loop {
        let waiter = match entry {
            JobEntry::Leased(job, _) => break job,
            JobEntry::Waiting(waiter) => waiter,
        };
        let why = waiting::explain_wait(&waiter);
        let message = format!("{} waits for a worker of {}: {why}", waiter.job_id, short_name(&waiter.pool));
        if !waits {
            return Err(Failure::other(message));
        }
        line.show(&message);

        tokio::time::sleep(POLL_INTERVAL).await;
        entry = match find::find_jobs_by_name(client, &identity, &waiter.pool).await {
            Err(Failure::NotFound(_)) => match find::find_renamed_job(client, &waiter).await? {
                Some(renamed) => renamed,
                None => return Ok(None),
            },
            jobs => jobs?.swap_remove(0),
        };
    };

    let deadline = Instant::now() + LEASE_FILE_TIMEOUT;
    while job.holder == user_at_host() && keys::find_stored_lease(&job).is_none() && Instant::now() < deadline {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(Some(job))
}

/// Returns the error for a job that has left the queue without a worker.
pub(crate) fn left_queue_error(name: Option<&str>) -> Failure {
    Failure::other(format!("{} stopped waiting without getting a worker", name.unwrap_or("your job")))
}

/// Fails if the job has no output to read, because its worker runs no commands or its host has been deleted. Otherwise
/// returns the job unchanged.
fn require_output(job: Job) -> Result<Job, Failure> {
    if job.host_deleted {
        return Err(host_deleted_error(&job));
    }
    if !job.commands_disabled {
        return Ok(job);
    }
    let message =
        format!("{} has no output, because its worker {} runs no commands", job.job_id, short_name(&job.worker));
    let reason = reasons::COMMANDS_DISABLED;
    Err(Error::local(reason.name, reason.code, remuda_client::Outcome::Absent, message).into())
}

fn host_deleted_error(job: &Job) -> Failure {
    let message = format!("the output and files of {} were deleted with its host {}", job.job_id, job.host);
    let reason = reasons::OUTPUT_NOT_KEPT;
    Error::local(reason.name, reason.code, remuda_client::Outcome::Absent, message).into()
}
