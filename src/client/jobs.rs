//! Updates a job's name and labels, and gives access to its commands and output while it runs and afterwards.
//!
//! To start commands, see [`execution`](crate::execution).

use std::collections::HashMap;
use std::time::Duration;

use remuda_wire::agent::v1::output_service_client::OutputServiceClient;
use remuda_wire::agent::v1::{
    ListCommandsRequest, ListCommandsResponse, OutputPiece, ReadOutputRequest, ReadOutputResponse,
};
use remuda_wire::v1;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use crate::agent::{AGENT_ADDRESS, name_agent};
use crate::client::Client;
use crate::endpoints;
use crate::error::Error;
use crate::execution::lease_proof;
use crate::lease::{LeaseKey, Secret};
use crate::name::WorkerId;

/// How long the worker's agent holds a read request open while it waits for the command to produce new output.
const OUTPUT_POLL_TIMEOUT: prost_types::Duration = prost_types::Duration { seconds: 2, nanos: 0 };
/// The timeout for one call to the agent.
const AGENT_CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of bytes of one stream that an agent returns at once.
const MAX_OUTPUT_BYTES: usize = 1 << 20;

impl Client {
    /// Renames the job that holds a lease and adds labels to it. An empty `name` leaves the name unchanged.
    ///
    /// The lease key stays valid. If the label `job-result` is set to `failed` or `cancelled`, the job is listed with
    /// that result after its worker is returned.
    ///
    /// # Errors
    /// Returns `LEASE_ENDED` or `STALE_LEASE` if the lease is no longer valid, and `UPGRADE_UNFINISHED` if the cluster
    /// does not support this call yet. Also fails if no replica responds.
    pub async fn describe_job(&self, key: &LeaseKey, name: &str, labels: HashMap<String, String>) -> Result<(), Error> {
        let worker = key.worker.to_string();
        let secret = key.secret.bytes().to_vec();
        let job_id = name.to_owned();
        self.request(v1::DescribeJobRequest { worker, epoch: key.epoch, secret, job_id, job_labels: labels })
            .await
            .map(drop)
    }

    /// Returns a reader for the commands and output of the job that `key` identifies. If the job's agent cannot be
    /// reached directly, the reader connects through a replica. This method does not contact the agent.
    ///
    /// # Errors
    /// Returns the same errors as [`Logs::new`].
    pub fn logs(&self, key: &LeaseKey) -> Result<Logs, Error> {
        Logs::with_channel(key, |endpoint| self.agent_channel(key, endpoint))
    }

    /// Requests access to a job for this client's account, without holding the job's lease. The access is read-only
    /// unless `allow_commands` is `true`, which also allows running commands.
    ///
    /// For one hour, the returned key works with [`Logs`] and [`Client::execution_with_id`] just like the lease's own
    /// key. `actor` is a human-readable name for the requester.
    ///
    /// # Errors
    /// Returns `ROLE_MISSING` if the job belongs to another team, `ACCOUNTS_NOT_REQUIRED` if the cluster does not
    /// require accounts, and `JOB_NOT_FOUND` if there is no such job. Also fails if no replica responds.
    pub async fn visit(
        &self,
        worker: &WorkerId,
        epoch: u64,
        allow_commands: bool,
        actor: &str,
    ) -> Result<LeaseKey, Error> {
        let request =
            v1::VisitJobRequest { worker: worker.to_string(), epoch, enter: allow_commands, actor: actor.to_owned() };
        let response = self.request(request).await?;
        let job = response.job.ok_or_else(|| Error::incomplete_response("job"))?;
        Ok(LeaseKey {
            worker: worker.clone(),
            job: job.job_id.parse()?,
            epoch,
            secret: Secret::from_bytes(response.secret.try_into().map_err(|_| Error::incomplete_response("secret"))?),
            granted_revision: 0,
            execution_endpoint: job.execution_endpoint,
        })
    }
}

/// Reads a job's commands and output from the agent named in the job's key. Failed calls are not retried.
#[derive(Debug)]
pub struct Logs {
    key: LeaseKey,
    agent: OutputServiceClient<Channel>,
    will_confirm: bool,
}

impl Logs {
    /// Creates a reader for the job that `key` identifies. This does not contact the agent. The reader only
    /// connects directly, so prefer [`Client::logs`].
    ///
    /// # Errors
    /// Returns `UNREACHABLE` if the key names no agent, which happens while the agent is disconnected from the cluster.
    pub fn new(key: &LeaseKey) -> Result<Self, Error> {
        Self::with_channel(key, endpoints::channel)
    }

    fn with_channel(key: &LeaseKey, channel: impl FnOnce(&str) -> Result<Channel, Error>) -> Result<Self, Error> {
        if key.execution_endpoint.is_empty() {
            return Err(Error::agent_unreachable(format!(
                "the agent of {} is not connected to the cluster",
                key.worker
            )));
        }
        Ok(Self {
            key: key.clone(),
            agent: OutputServiceClient::new(channel(&key.execution_endpoint)?),
            will_confirm: false,
        })
    }

    /// Keeps a detached job unread, and therefore on its host, until you call [`Logs::confirm_stored`]. Without this
    /// option, the job counts as read an hour after you have read it to the end.
    #[must_use]
    pub fn with_confirmation(self) -> Self {
        Self { will_confirm: true, ..self }
    }

    /// Tells the agent that all output of the command `id` has been stored. If that command is a detached job's last,
    /// the job counts as read, and a managed host may be deleted.
    ///
    /// # Errors
    /// Returns the same errors as [`Logs::commands`].
    pub async fn confirm_stored(&self, id: &str) -> Result<(), Error> {
        let request = ReadOutputRequest {
            lease: Some(lease_proof(&self.key)),
            id: id.to_owned(),
            stdout_offset: u64::MAX,
            stderr_offset: u64::MAX,
            stored: Some(true),
            ..ReadOutputRequest::default()
        };
        self.await_response(0, self.agent.clone().read_output(request)).await.map(drop)
    }

    /// Lists the job's commands.
    ///
    /// # Errors
    /// Returns `OUTPUT_NOT_KEPT` if the agent does not have the job's output, `VISIT_ENDED` if the access granted by
    /// [`Client::visit`] has ended, and `AGENT_TOO_OLD` if the agent does not support this call. Also fails if the
    /// agent does not respond.
    pub async fn commands(&self) -> Result<ListCommandsResponse, Error> {
        self.await_response(
            0,
            self.agent.clone().list_commands(ListCommandsRequest { lease: Some(lease_proof(&self.key)) }),
        )
        .await
    }

    /// Reads the output of the command `id`, starting at `offsets` in standard output and standard error. If `wait` is
    /// `true` and there is no new output, waits up to two seconds for some.
    ///
    /// # Errors
    /// Returns the same errors as [`Logs::commands`].
    pub async fn read(&self, id: &str, offsets: [u64; 2], wait: bool) -> Result<ReadOutputResponse, Error> {
        self.read_output(id, offsets, wait, false).await
    }

    /// Reads output like [`Logs::read`], but returns it in the response's `pieces`, in the order in which the command
    /// wrote it. Agents from earlier releases do not record that order, so their standard output comes first.
    ///
    /// # Errors
    /// Returns the same errors as [`Logs::commands`].
    pub async fn read_in_order(&self, id: &str, offsets: [u64; 2], wait: bool) -> Result<ReadOutputResponse, Error> {
        let mut response = self.read_output(id, offsets, wait, true).await?;
        let stdout = response.stdout.take().map(|chunk| OutputPiece { stdout: Some(chunk), stderr: None });
        let stderr = response.stderr.take().map(|chunk| OutputPiece { stdout: None, stderr: Some(chunk) });
        response.pieces.extend(stdout.into_iter().chain(stderr));
        Ok(response)
    }

    async fn read_output(
        &self,
        id: &str,
        offsets: [u64; 2],
        wait: bool,
        ordered: bool,
    ) -> Result<ReadOutputResponse, Error> {
        let [stdout_offset, stderr_offset] = offsets;
        let lease = Some(lease_proof(&self.key));
        let id = id.to_owned();
        let wait = wait.then_some(OUTPUT_POLL_TIMEOUT);
        self.await_response(
            MAX_OUTPUT_BYTES,
            self.agent.clone().read_output(ReadOutputRequest {
                lease,
                id,
                stdout_offset,
                stderr_offset,
                wait,
                ordered,
                stored: self.will_confirm.then_some(false),
            }),
        )
        .await
    }

    /// Waits for the response to `call`, which may have about `bytes` bytes.
    async fn await_response<T>(
        &self,
        bytes: usize,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, Error> {
        let response =
            tokio::time::timeout(AGENT_CALL_TIMEOUT + crate::execution::transfer_allowance(bytes), call).await;
        match response.map_err(|_| self.as_unreachable(Error::agent_unreachable("the call timed out")))? {
            Ok(response) => Ok(response.into_inner()),
            Err(status) if status.code() == Code::Unimplemented => {
                Err(Error::agent_too_old(&self.key.worker, "does not support reading a job's output"))
            }
            Err(status) => {
                let error = Error::from_status(&status);
                Err(if error.is_transient() { self.as_unreachable(error) } else { error })
            }
        }
    }

    /// Reports any transient error as `UNREACHABLE`, and names the agent's address.
    fn as_unreachable(&self, error: Error) -> Error {
        let error = name_agent(error, &self.key, &self.key.execution_endpoint);
        let unreachable = Error::agent_unreachable(error.message());
        error
            .fact(AGENT_ADDRESS)
            .into_iter()
            .fold(unreachable, |error, address| error.with_fact(AGENT_ADDRESS, address))
    }
}
