//! Describing a job, and looking into one: visits, and its commands and output while it runs and afterwards.
//!
//! Never here: starting commands, see `execution.rs`.

use std::collections::HashMap;
use std::time::Duration;

use remuda_wire::agent::v1::output_service_client::OutputServiceClient;
use remuda_wire::agent::v1::{ListCommandsRequest, ListCommandsResponse, ReadOutputRequest, ReadOutputResponse};
use remuda_wire::v1;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use crate::client::Client;
use crate::endpoints;
use crate::error::{Error, Outcome, reason};
use crate::execution::proof;
use crate::lease::{LeaseKey, Secret};
use crate::name::WorkerId;

/// How long the agent is to wait for output.
const WAIT: prost_types::Duration = prost_types::Duration { seconds: 2, nanos: 0 };
/// For one call.
const CALL: Duration = Duration::from_secs(10);

impl Client {
    /// Gives the job of a lease another name, unless `name` is empty, and more labels. The key serves as before. With the label
    /// `job-result` set to `failed` or `cancelled` the job is listed so after its return.
    ///
    /// # Errors
    /// `LEASE_ENDED`, `STALE_LEASE`, `UPGRADE_UNFINISHED`, or that no replica answered.
    pub async fn describe_job(&self, key: &LeaseKey, name: &str, labels: HashMap<String, String>) -> Result<(), Error> {
        let (worker, secret, job_id) = (key.worker.to_string(), key.secret.bytes().to_vec(), name.to_owned());
        self.ask(v1::DescribeJobRequest { worker, epoch: key.epoch, secret, job_id, job_labels: labels })
            .await
            .map(drop)
    }

    /// Has the cluster let this client's account into a job: to read, or with `enter` also to run commands. For an hour the key
    /// serves [`Logs`] and [`Client::execution_with_id`] as that of the lease would. `actor` says who asks, for people.
    ///
    /// # Errors
    /// `ROLE_MISSING` for a job of another team, `ACCOUNTS_NOT_REQUIRED`, `JOB_NOT_FOUND`, or that no replica answered.
    pub async fn visit(&self, worker: &WorkerId, epoch: u64, enter: bool, actor: &str) -> Result<LeaseKey, Error> {
        let request = v1::VisitJobRequest { worker: worker.to_string(), epoch, enter, actor: actor.to_owned() };
        let answer = self.ask(request).await?;
        let job = answer.job.ok_or_else(|| Error::incomplete_response("job"))?;
        Ok(LeaseKey {
            worker: worker.clone(),
            job: job.job_id.parse()?,
            epoch,
            secret: Secret::from_bytes(answer.secret.try_into().map_err(|_| Error::incomplete_response("secret"))?),
            granted_revision: 0,
            execution_endpoint: job.execution_endpoint,
        })
    }
}

/// The commands and output of a job, from the agent that its key names. Each call is made once.
#[derive(Debug)]
pub struct Logs {
    key: LeaseKey,
    agent: OutputServiceClient<Channel>,
}

impl Logs {
    /// Sends nothing yet.
    ///
    /// # Errors
    /// `UNREACHABLE` if the key names no agent, as while that does not answer the cluster.
    pub fn new(key: &LeaseKey) -> Result<Self, Error> {
        if key.execution_endpoint.is_empty() {
            return Err(silent(key));
        }
        Ok(Self { key: key.clone(), agent: OutputServiceClient::new(endpoints::channel(&key.execution_endpoint)?) })
    }

    /// The job's commands.
    ///
    /// # Errors
    /// `OUTPUT_NOT_KEPT`, `VISIT_ENDED`, `AGENT_TOO_OLD`, or that the agent did not answer.
    pub async fn commands(&self) -> Result<ListCommandsResponse, Error> {
        self.answer(self.agent.clone().list_commands(ListCommandsRequest { lease: Some(proof(&self.key)) })).await
    }

    /// The next output of a command from these offsets in standard output and error on. With `wait` the answer takes up to two
    /// seconds while there is none.
    ///
    /// # Errors
    /// As [`Logs::commands`].
    pub async fn read(&self, id: &str, offsets: [u64; 2], wait: bool) -> Result<ReadOutputResponse, Error> {
        let ([stdout_offset, stderr_offset], lease) = (offsets, Some(proof(&self.key)));
        let (id, wait) = (id.to_owned(), wait.then_some(WAIT));
        self.answer(self.agent.clone().read_output(ReadOutputRequest { lease, id, stdout_offset, stderr_offset, wait }))
            .await
    }

    async fn answer<T>(&self, call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, Error> {
        match tokio::time::timeout(CALL, call).await.map_err(|_| silent(&self.key))? {
            Ok(answer) => Ok(answer.into_inner()),
            Err(status) if status.code() == Code::Unimplemented => {
                let message =
                    format!("the agent of {} runs an earlier release, which shows no output", self.key.worker);
                Err(Error::own(reason::AGENT_TOO_OLD, Code::Unimplemented, Outcome::Absent, message))
            }
            Err(status) => {
                let error = Error::from_status(&status);
                Err(if crate::retry::is_transient(&error) { silent(&self.key) } else { error })
            }
        }
    }
}

fn silent(key: &LeaseKey) -> Error {
    let message = format!("the agent of {} does not answer", key.worker);
    Error::own(reason::UNREACHABLE, Code::Unavailable, Outcome::Absent, message)
}
