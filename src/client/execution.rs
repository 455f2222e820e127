//! Runs commands on a leased worker and streams their input and output.
//!
//! The agent stores a job's output in files of bounded size, so an attachment can resume. If its stream breaks, the
//! client reopens it at the offsets that it has already received. This also works across an agent restart, because the
//! client looks up the agent's new endpoint in the registry. Reading an attachment slowly slows the job down rather
//! than losing output. Input carries offsets too, so bytes that are sent twice reach the command only once.

use std::collections::HashMap;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::time::Duration;

use parking_lot::Mutex;
use remuda_wire::agent::v1::{
    Detach, ExecuteRequest, ExecuteResponse, ExitStatus, FileCopy, GetExecutionRequest, GetExecutionResponse,
    LeaseProof, NamedExecution, RemoveOutputRequest, ResizeTerminalRequest, SignalExecutionRequest, TerminalSize,
    WriteInputRequest, WriteInputResponse, file_copy::Direction,
};
use tokio::sync::watch;
use tonic::Code;

use self::connection::AgentConnection;
use crate::backoff::Backoff;
use crate::client::Client;
use crate::error::{Error, Outcome, reason};
use crate::lease::LeaseKey;

mod attachment;
mod connection;
mod root;

pub use attachment::Attachment;
pub use root::{RegistryLogin, RootOptions};

/// Timeouts and size limits for executions.
mod limits {
    use std::time::Duration;

    /// The timeout for one call to a worker's agent. It allows for the agent waiting up to 5 seconds to learn of the
    /// lease from the cluster, and up to 10 seconds for the job to start.
    pub(super) const AGENT_CALL_TIMEOUT: Duration = Duration::from_secs(20);
    /// The timeout for looking up the agent's current endpoint. It is short so that the lookup does not delay output.
    pub(super) const LEASE_LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
    /// The maximum number of input bytes per call. This is half of what an agent accepts, so a file copy needs few
    /// calls.
    pub(super) const MAX_STDIN_BYTES_PER_CALL: usize = 512 * 1024;
    /// The signal that a process receives when it writes to a closed pipe.
    pub(super) const SIGPIPE: i32 = 13;
    /// The timeout for opening an output stream. It is longer than the interval at which the agent polls an idle job.
    pub(super) const ATTACH_TIMEOUT: Duration = Duration::from_secs(10);
}

/// The backoff between calls to an unreachable agent.
const RECONNECT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));

/// The backoff between writes to a command that has not yet read its earlier input. A fast reader catches up within
/// milliseconds.
const UNREAD_INPUT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(4), Duration::from_secs(1));

/// The default for how long commands and output streams keep retrying while the worker's agent is unreachable, for
/// example because a router is restarting. The job keeps running in the meantime. [`Client::with_host_timeout`] changes
/// the limit.
///
/// If the agent has never responded although the cluster is in contact with it, calls fail after about ten seconds.
/// If replicas can relay connections to the agent, the time counts only while the cluster responds.
pub const DEFAULT_AGENT_TIMEOUT: Duration = Duration::from_secs(5 * 60);

/// A piece of a command's output, or its exit status. Returned by [`Attachment::next`].
#[derive(Debug, Clone, PartialEq)]
pub enum Output {
    /// Bytes that the command wrote to standard output.
    Stdout(Vec<u8>),
    /// Bytes that the command wrote to standard error.
    Stderr(Vec<u8>),
    /// The number of bytes of output that were lost at this point. This happens if the agent's disk was full, or if the
    /// command wrote more than the agent retains while no caller was attached.
    Dropped(u64),
    /// The command has exited. No further output follows.
    Exit(ExitStatus),
}

/// A handle to a command on a leased worker. Use it to start the command, write its input, read its output and send it
/// signals.
///
/// Created by [`Client::execution`] or [`Client::execution_with_id`].
#[derive(Debug)]
pub struct Execution {
    client: Client,
    key: LeaseKey,
    /// The id that distinguishes this command from others under the same lease, or `None` for the lease's main command.
    id: Option<String>,
    connection: Mutex<AgentConnection>,
    unreachable_timeout: Option<Duration>,
    merge_output: bool,
    terminal: Option<TerminalSize>,
    pipes_input: bool,
    hides_input: watch::Sender<bool>,
    directory: String,
    no_cache: bool,
    timeout: Option<Duration>,
    results: Vec<Vec<u8>>,
}

impl Client {
    /// Returns a handle to the lease's main command, which has no id. A lease has at most one such command. This method
    /// does not contact the agent.
    ///
    /// # Errors
    /// Returns `INVALID_FIELD` if the lease does not name a valid agent endpoint.
    pub fn execution(&self, key: &LeaseKey) -> Result<Execution, Error> {
        Ok(Execution {
            client: self.clone(),
            key: key.clone(),
            id: None,
            connection: Mutex::new(AgentConnection::new(self, key, key.execution_endpoint.clone())?),
            unreachable_timeout: None,
            merge_output: false,
            terminal: None,
            pipes_input: false,
            hides_input: watch::Sender::new(false),
            directory: String::new(),
            no_cache: false,
            timeout: None,
            results: Vec::new(),
        })
    }

    /// Returns a handle to an additional command of a lease. This method does not contact the agent.
    ///
    /// The commands of a lease share the same directories, and can run one after another or concurrently. `id`
    /// distinguishes them and consists of 1 to 64 letters, digits, `-`, `_` and `.`. Starting a command a second time
    /// under the same id has no effect.
    ///
    /// # Errors
    /// Returns the same errors as [`Client::execution`]. Calls on the handle fail with `AGENT_TOO_OLD` if the agent
    /// supports only one command per lease.
    pub fn execution_with_id(&self, key: &LeaseKey, id: impl Into<String>) -> Result<Execution, Error> {
        Ok(Execution { id: Some(id.into()), ..self.execution(key)? })
    }
}

impl Execution {
    /// Redirects the command's standard error to its standard output, like `2>&1`. All output then arrives as
    /// [`Output::Stdout`], in the order in which it was written.
    #[must_use]
    pub fn merging_output(self) -> Self {
        Self { merge_output: true, ..self }
    }

    /// Runs the command in a pseudoterminal of the given size. Input is delivered as if it were typed into the
    /// terminal, and all output arrives as [`Output::Stdout`]. This requires a handle from
    /// [`Client::execution_with_id`].
    #[must_use]
    pub fn at_terminal(self, rows: u16, columns: u16) -> Self {
        Self { terminal: Some(terminal_size(rows, columns)), ..self }
    }

    /// Gives a command in a pseudoterminal a pipe as its standard input, if it is started with input. Agents before
    /// release 0.7.0 deliver that input to the terminal.
    #[must_use]
    pub fn piping_input(self) -> Self {
        Self { pipes_input: true, ..self }
    }

    /// Returns a channel that says whether the command has turned off its terminal's echo, as for a password. It is
    /// updated while you read an [`Attachment`].
    pub fn watch_hidden_input(&self) -> watch::Receiver<bool> {
        self.hides_input.subscribe()
    }

    /// Sets the directory in which the command starts, relative to the job's working directory.
    #[must_use]
    pub fn in_folder(self, directory: impl Into<String>) -> Self {
        Self { directory: directory.into(), ..self }
    }

    /// If `no_cache` is `true`, starts the job without the caches that earlier jobs left on the worker. The caches that
    /// this job builds then replace them. This only applies to the first command of a lease.
    #[must_use]
    pub fn without_cache(self, no_cache: bool) -> Self {
        Self { no_cache, ..self }
    }

    /// Makes the agent store the files that match `results` when the lease ends, so that they outlive a lost connection.
    /// Once you have fetched them, call [`Execution::remove_output`] for the id `remuda-results` to prevent that.
    #[must_use]
    pub fn keeping_results(self, results: Vec<Vec<u8>>) -> Self {
        Self { results, ..self }
    }

    /// Makes the agent stop the command once it has run for `timeout`. The command's exit status is then 124, and has
    /// `exceeded_timeout` set.
    ///
    /// # Errors
    /// Returns `AGENT_TOO_OLD` if the agent would ignore the timeout. Also fails if the agent does not respond.
    pub async fn with_timeout(self, timeout: Duration) -> Result<Self, Error> {
        if self.client.logs(&self.key)?.commands().await?.supports_timeout {
            return Ok(Self { timeout: Some(timeout), ..self });
        }

        Err(Error::agent_too_old(&self.key.worker, "has no timeouts"))
    }

    /// Sets how long to wait for an unreachable agent. Unlike the client's limit for silent hosts, this one also
    /// applies while the cluster is down.
    #[must_use]
    pub fn giving_up_after(self, timeout: Duration) -> Self {
        Self { unreachable_timeout: Some(timeout), ..self }
    }

    /// Starts the command directly, without a shell. Set `input` to `true` if you will write to its standard input.
    ///
    /// Returns `true` if the same command had already been started.
    ///
    /// # Errors
    /// Fails if the agent refuses the request or cannot be reached.
    pub async fn start(&self, command: Vec<String>, env: HashMap<String, String>, input: bool) -> Result<bool, Error> {
        let request = ExecuteRequest { command, env, input, ..self.base_execute_request() };
        Ok(self.execute(request).await?.attached)
    }

    /// Starts the command like [`Execution::start`], but accepts arguments that are not valid UTF-8.
    ///
    /// # Errors
    /// Returns the same errors as [`Execution::start`], and `AGENT_TOO_OLD` if an argument is not UTF-8 and the agent
    /// does not support that.
    pub async fn start_os(
        &self,
        command: Vec<OsString>,
        env: HashMap<String, String>,
        input: bool,
    ) -> Result<bool, Error> {
        Ok(self
            .execute_with_os_args(command, ExecuteRequest { env, input, ..self.base_execute_request() })
            .await?
            .attached)
    }

    /// Starts the lease's main command in the background, and hands the lease over to the worker's agent so that the
    /// client can exit.
    ///
    /// The agent renews the lease, keeps the files named in `results` together with the output, and returns the worker.
    ///
    /// # Errors
    /// Returns the same errors as [`Execution::start_os`].
    pub async fn detach(
        &self,
        command: Vec<OsString>,
        env: HashMap<String, String>,
        results: Vec<Vec<u8>>,
    ) -> Result<ExecuteResponse, Error> {
        let request = ExecuteRequest { env, detach: Some(Detach { results }), ..self.base_execute_request() };
        let response = self.execute_with_os_args(command, request).await?;
        if response.detached {
            return Ok(response);
        }
        let shortcoming = "cannot detach, and has started the command anyway";
        Err(Error::agent_too_old(&self.key.worker, shortcoming).with_outcome(Outcome::Unknown))
    }

    async fn execute_with_os_args(
        &self,
        command: Vec<OsString>,
        request: ExecuteRequest,
    ) -> Result<ExecuteResponse, Error> {
        let texts: Option<Vec<String>> = command.iter().map(|argument| argument.to_str().map(str::to_owned)).collect();
        if let Some(command) = texts {
            return self.execute(ExecuteRequest { command, ..request }).await;
        }
        let command_bytes = command.into_iter().map(OsString::into_vec).collect();
        self.execute_if_supported(ExecuteRequest { command_bytes, ..request }).await
    }

    /// Sends a request that describes its work without `command`. An agent that does not know the other fields gets a
    /// program that exists on no machine, so it runs nothing.
    async fn execute_if_supported(&self, request: ExecuteRequest) -> Result<ExecuteResponse, Error> {
        let response =
            self.execute(ExecuteRequest { command: vec!["/proc/remuda/none".to_owned()], ..request }).await?;
        if response.copies {
            Ok(response)
        } else {
            Err(Error::agent_too_old(&self.key.worker, "supports neither copies nor arguments that are not UTF-8"))
        }
    }

    /// Asks the worker's agent to copy files instead of running a command. This requires a handle from
    /// [`Client::execution_with_id`].
    ///
    /// The files are transferred as a stream of `CopyPart` or `ProjectPart` messages, either written to standard input
    /// or read from standard output.
    ///
    /// # Errors
    /// Fails if the agent refuses the request or cannot be reached.
    pub async fn copy(&self, copy: FileCopy) -> Result<(), Error> {
        let input = matches!(copy.direction, Some(Direction::Receive(_) | Direction::Project(_)));
        let request = ExecuteRequest { copy: Some(copy), input, ..self.base_execute_request() };
        self.execute_if_supported(request).await.map(drop)
    }

    fn base_execute_request(&self) -> ExecuteRequest {
        let (lease, execution) = self.command_reference();
        ExecuteRequest {
            lease,
            execution,
            merge_output: self.merge_output,
            terminal: self.terminal,
            piped_input: self.pipes_input,
            folder: self.directory.clone(),
            no_cache: self.no_cache,
            results: self.results.clone(),
            timeout: self.timeout.and_then(|timeout| timeout.try_into().ok()),
            ..Default::default()
        }
    }

    async fn execute(&self, request: ExecuteRequest) -> Result<ExecuteResponse, Error> {
        self.call(&request, async |mut agent, r| agent.execute(r).await).await
    }

    /// Returns the command's status: whether it is still running, or how it exited.
    ///
    /// # Errors
    /// Fails if the agent refuses the request or cannot be reached.
    pub async fn status(&self) -> Result<GetExecutionResponse, Error> {
        let (lease, execution) = self.command_reference();
        let request = GetExecutionRequest { lease, execution };
        self.call(&request, async |mut agent, r| agent.get_execution(r).await).await
    }

    /// Sends a signal to the command.
    ///
    /// # Errors
    /// Fails if the agent refuses the request or cannot be reached.
    pub async fn signal(&self, signal: i32) -> Result<(), Error> {
        self.send_signal(SignalExecutionRequest { signal, ..Default::default() }).await
    }

    /// Sends a signal to the command's outermost processes that handle it, but not to their children. The whole process
    /// group receives it if no process handles it, or if the agent is of an earlier release.
    ///
    /// # Errors
    /// Fails if the agent refuses the request or cannot be reached.
    pub async fn signal_process(&self, signal: i32) -> Result<(), Error> {
        self.send_signal(SignalExecutionRequest { signal, process_only: true, ..Default::default() }).await
    }

    /// Closes the selected output streams. As in a shell pipeline, the command receives `SIGPIPE` the next time it
    /// writes to one of them. Older agents send the signal immediately.
    ///
    /// # Errors
    /// Fails if the agent refuses the request or cannot be reached.
    pub async fn close_output(&self, stdout: bool, stderr: bool) -> Result<(), Error> {
        let closing = SignalExecutionRequest { close_stdout: stdout, close_stderr: stderr, ..Default::default() };
        self.send_signal(SignalExecutionRequest { signal: limits::SIGPIPE, ..closing }).await
    }

    async fn send_signal(&self, request: SignalExecutionRequest) -> Result<(), Error> {
        let (lease, execution) = self.command_reference();
        let request = SignalExecutionRequest { lease, execution, ..request };
        self.call(&request, async |mut agent, r| agent.signal_execution(r).await).await?;
        Ok(())
    }

    /// Writes `data` to the command's standard input at `offset`, and then closes the input if `end` is `true`. Returns
    /// the offset for the next write.
    ///
    /// # Errors
    /// Fails if the agent refuses the request or cannot be reached.
    pub async fn write(&self, mut offset: u64, data: &[u8], end: bool) -> Result<u64, Error> {
        let until = offset + data.len() as u64;
        let mut remaining = data;
        let mut backoff = UNREAD_INPUT_BACKOFF;

        loop {
            let chunk = &remaining[..remaining.len().min(limits::MAX_STDIN_BYTES_PER_CALL)];
            let last = chunk.len() == remaining.len();
            let request = || {
                let (lease, execution) = self.command_reference();
                WriteInputRequest { lease, execution, offset, data: chunk.to_vec(), end: end && last }
            };
            let timeout = limits::AGENT_CALL_TIMEOUT + transfer_allowance(chunk.len());
            let accepted = self
                .call_with_request_builder(request, timeout, async |mut agent, r| agent.write_input(r).await)
                .await?
                .accepted;

            if accepted >= until && last {
                return Ok(until);
            }

            let taken = accepted.saturating_sub(offset).min(chunk.len() as u64);
            if taken == 0 {
                // The command has not read its earlier input yet. If it exits instead, the attachment reports that.
                tokio::time::sleep(backoff.pause()).await;
            } else {
                backoff.reset();
            }

            offset += taken;
            remaining = &remaining[usize::try_from(taken).unwrap_or(remaining.len())..];
        }
    }

    /// Returns whether the command has read any of its standard input, or `None` if the agent is too old to report
    /// this.
    ///
    /// # Errors
    /// Fails if the agent refuses the request or cannot be reached.
    pub async fn has_read_input(&self) -> Result<Option<bool>, Error> {
        Ok(self.query_input_status().await?.read)
    }

    /// Returns the number of bytes of standard input that the agent has accepted so far. Pass this offset to
    /// [`Execution::write`] to continue after input that another process wrote.
    ///
    /// # Errors
    /// Fails if the agent refuses the request or cannot be reached.
    pub async fn written(&self) -> Result<u64, Error> {
        Ok(self.query_input_status().await?.accepted)
    }

    async fn query_input_status(&self) -> Result<WriteInputResponse, Error> {
        let (lease, execution) = self.command_reference();
        let request = WriteInputRequest { lease, execution, ..Default::default() };
        self.call(&request, async |mut agent, r| agent.write_input(r).await).await
    }

    /// Resizes the command's terminal.
    ///
    /// # Errors
    /// Fails if the agent refuses the request or cannot be reached.
    pub async fn resize(&self, rows: u16, columns: u16) -> Result<(), Error> {
        let request =
            ResizeTerminalRequest { execution: self.command_reference().1, size: Some(terminal_size(rows, columns)) };
        self.call(&request, async |mut agent, r| agent.resize_terminal(r).await).await?;
        Ok(())
    }

    /// Deletes the output that the agent has stored for a finished command, which otherwise takes up disk space on the
    /// worker until the lease ends. This requires a handle from [`Client::execution_with_id`].
    ///
    /// Returns `false` if a process that the command started is still running.
    ///
    /// # Errors
    /// Fails if the agent refuses the request or cannot be reached.
    pub async fn remove_output(&self) -> Result<bool, Error> {
        let request = RemoveOutputRequest { execution: self.command_reference().1 };
        Ok(self.call(&request, async |mut agent, r| agent.remove_output(r).await).await?.removed)
    }

    /// Attaches to the command's output, starting from the beginning.
    ///
    /// The command blocks when it gets far ahead of the reader. Drop the attachment to let it continue.
    pub fn attach(&self) -> Attachment<'_> {
        Attachment::new(self)
    }

    /// Returns the two request fields that can identify this command. The first is set for the main command, and the
    /// second for a command with an id.
    fn command_reference(&self) -> (Option<LeaseProof>, Option<NamedExecution>) {
        let lease = Some(lease_proof(&self.key));
        match &self.id {
            None => (lease, None),
            Some(id) => (None, Some(NamedExecution { lease, id: id.clone() })),
        }
    }
}

/// Returns the extra time for a call to an agent that carries `bytes`, since many copies may share a narrow link. Pings
/// detect a dead agent much sooner.
pub(crate) fn transfer_allowance(bytes: usize) -> Duration {
    const MIN_BYTES_PER_SECOND: u64 = 4 << 10;
    Duration::from_secs(bytes as u64 / MIN_BYTES_PER_SECOND)
}

pub(crate) fn lease_proof(key: &LeaseKey) -> LeaseProof {
    let worker = key.worker.to_string();
    let secret = key.secret.bytes().to_vec();
    LeaseProof { worker, epoch: key.epoch, secret, granted_revision: key.granted_revision }
}

fn terminal_size(rows: u16, columns: u16) -> TerminalSize {
    TerminalSize { rows: rows.into(), columns: columns.into() }
}

fn agent_timeout_error() -> Error {
    Error::local(reason::DEADLINE_PASSED, Code::DeadlineExceeded, Outcome::Unknown, "the call timed out")
}
