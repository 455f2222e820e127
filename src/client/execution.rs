//! Executions: starting commands on a leased worker, and staying attached to them.
//!
//! The agent keeps the job's output in bounded files, so that attaching is resumable: a broken stream is opened again at
//! the offsets already seen, also after the agent was restarted, whose new endpoint the registry knows. An attachment that
//! is read slowly slows the job down, and loses nothing. Input carries offsets as well, so that bytes sent twice arrive once.
//!
//! Never here: the job's meaning; returning the worker.

use std::collections::HashMap;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use remuda_wire::agent::v1::execution_service_client::ExecutionServiceClient;
use remuda_wire::agent::v1::{
    AttachExecutionRequest, AttachExecutionResponse, Detach, ExecuteRequest, ExecuteResponse, ExitStatus, FileCopy,
    GetExecutionRequest, GetExecutionResponse, LeaseProof, NamedExecution, RemoveOutputRequest, ResizeTerminalRequest,
    SignalExecutionRequest, TerminalSize, WriteInputRequest, WriteInputResponse, attach_execution_response::Part,
    file_copy::Direction,
};
use remuda_wire::execution_endpoint::ExecutionEndpoint;
use remuda_wire::v1::GetLeaseRequest;
use tonic::transport::Channel;
use tonic::{Code, Request, Status, Streaming};

use crate::backoff::Backoff;
use crate::client::Client;
use crate::clock::deadline;
use crate::endpoints;
use crate::error::{Error, Outcome, reason};
use crate::lease::LeaseKey;
use crate::private::is_loopback;
use crate::retry::{Patience, is_transient};

/// Bounds of executions.
mod limits {
    use std::time::Duration;

    /// One call; the agent itself waits up to 5 s for the grant's revision, and up to 10 s for the job's start.
    pub(super) const CALL: Duration = Duration::from_secs(20);
    /// For the question where the agent is served by now; output must not wait for it.
    pub(super) const ASK: Duration = Duration::from_secs(2);
    /// Bytes of input in one call: half of what an agent takes, so that a copy needs few calls.
    pub(super) const INPUT: usize = 512 * 1024;
    /// The signal of a process that writes to a closed pipe.
    pub(super) const SIGPIPE: i32 = 13;
    /// Longer than the agent's own pause between two looks at an idle job.
    pub(super) const OPEN: Duration = Duration::from_secs(10);
}

/// Between two calls to an agent that is not reachable.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));

/// Between two writes to a job that is behind with reading its input. A fast one reads what it was given in milliseconds.
const UNREAD: Backoff = Backoff::new(Duration::from_millis(4), Duration::from_secs(1));

/// How long a call or an attachment waits for an agent that is not reachable, such as one that restarts. The job keeps
/// running meanwhile.
pub const OUT_OF_REACH: Duration = Duration::from_secs(60);

/// Output of a command, or its end.
#[derive(Debug, Clone, PartialEq)]
pub enum Output {
    /// Bytes of standard output.
    Stdout(Vec<u8>),
    /// Bytes of standard error.
    Stderr(Vec<u8>),
    /// This many bytes were lost here: the agent keeps a limited amount of output while no caller is attached, or its disk was
    /// full.
    Dropped(u64),
    /// The command has ended; nothing follows.
    Exit(ExitStatus),
}

/// A command that runs under a lease.
#[derive(Debug)]
pub struct Execution {
    client: Client,
    key: LeaseKey,
    /// None for the lease's own command.
    id: Option<String>,
    reach: Mutex<Reach>,
    give_up: Duration,
    merge_output: bool,
    terminal: Option<TerminalSize>,
    folder: String,
    no_cache: bool,
}

/// Where the agent is; nowhere while it is silent.
#[derive(Debug)]
struct Reach {
    endpoint: String,
    channel: Option<Channel>,
}

impl Reach {
    fn new(endpoint: String) -> Result<Self, Error> {
        let channel = if endpoint.is_empty() { None } else { Some(endpoints::channel(&endpoint)?) };
        Ok(Self { endpoint, channel })
    }
}

impl Client {
    /// Gives access to the command of a lease that has no id; there is one at most. Sends nothing yet.
    ///
    /// # Errors
    /// `INVALID_FIELD` if the lease does not name a valid agent endpoint.
    pub fn execution(&self, key: &LeaseKey) -> Result<Execution, Error> {
        Ok(Execution {
            client: self.clone(),
            key: key.clone(),
            id: None,
            reach: Mutex::new(Reach::new(key.execution_endpoint.clone())?),
            give_up: OUT_OF_REACH,
            merge_output: false,
            terminal: None,
            folder: String::new(),
            no_cache: false,
        })
    }

    /// Gives access to a further command of a lease, which runs after or beside the others, in the same folders. The id, of
    /// your choice, tells it from them: 1 to 64 letters, digits, `-`, `_` and `.`. To start a command again under its id has no
    /// effect. Sends nothing yet.
    ///
    /// # Errors
    /// As [`Client::execution`]. Calls fail with `AGENT_TOO_OLD` where the agent runs only one command under each lease.
    pub fn execution_with_id(&self, key: &LeaseKey, id: impl Into<String>) -> Result<Execution, Error> {
        Ok(Execution { id: Some(id.into()), ..self.execution(key)? })
    }
}

impl Execution {
    /// Has the command started with its standard error going where its standard output goes, like `2>&1`: all arrives as
    /// [`Output::Stdout`], in the order of writing. An older agent keeps them apart.
    #[must_use]
    pub fn merging_output(self) -> Self {
        Self { merge_output: true, ..self }
    }

    /// Has the command started at a terminal of this many lines and characters in a line. What is written is typed there, and
    /// all output arrives as [`Output::Stdout`]. Only for a command with an id.
    #[must_use]
    pub fn at_terminal(self, rows: u16, columns: u16) -> Self {
        Self { terminal: Some(size(rows, columns)), ..self }
    }

    /// Has the command begin in this folder, a path from the working folder on. An agent that copies no files passes over it.
    #[must_use]
    pub fn in_folder(self, folder: impl Into<String>) -> Self {
        Self { folder: folder.into(), ..self }
    }

    /// If this is the first command of its lease, the job begins without the caches of earlier jobs, and replaces them.
    #[must_use]
    pub fn without_cache(self, no_cache: bool) -> Self {
        Self { no_cache, ..self }
    }

    /// Waits for so long for an agent that is not reachable, instead of [`OUT_OF_REACH`].
    #[must_use]
    pub fn giving_up_after(self, time: Duration) -> Self {
        Self { give_up: time, ..self }
    }

    /// Starts a command, without a shell. `input`: standard input will be written. Returns true if the same command had been
    /// started before.
    ///
    /// # Errors
    /// The refusal of the agent, or that it was not reachable.
    pub async fn start(&self, command: Vec<String>, env: HashMap<String, String>, input: bool) -> Result<bool, Error> {
        let request = ExecuteRequest { command, env, input, ..self.request() };
        Ok(self.execute(request).await?.attached)
    }

    /// The same for a command whose words need not be UTF-8.
    ///
    /// # Errors
    /// As [`Execution::start`]. `AGENT_TOO_OLD` where the agent takes only words that are UTF-8, and there is another.
    pub async fn start_os(
        &self,
        command: Vec<OsString>,
        env: HashMap<String, String>,
        input: bool,
    ) -> Result<bool, Error> {
        Ok(self.execute_os(command, ExecuteRequest { env, input, ..self.request() }).await?.attached)
    }

    /// Starts the lease's own command, and has the agent take the lease over: it renews it, keeps the files that `results` name
    /// beside the output, and returns the worker. Unless the answer has `detached`, the agent is an older one and has only started
    /// the command.
    ///
    /// # Errors
    /// As [`Execution::start_os`].
    pub async fn detach(
        &self,
        command: Vec<OsString>,
        env: HashMap<String, String>,
        results: Vec<Vec<u8>>,
    ) -> Result<ExecuteResponse, Error> {
        self.execute_os(command, ExecuteRequest { env, detach: Some(Detach { results }), ..self.request() }).await
    }

    async fn execute_os(&self, command: Vec<OsString>, request: ExecuteRequest) -> Result<ExecuteResponse, Error> {
        let texts: Option<Vec<String>> = command.iter().map(|word| word.to_str().map(str::to_owned)).collect();
        if let Some(command) = texts {
            return self.execute(ExecuteRequest { command, ..request }).await;
        }
        let command_bytes = command.into_iter().map(OsString::into_vec).collect();
        let answer = self.execute(ExecuteRequest { command: none(), command_bytes, ..request }).await?;
        if answer.copies {
            return Ok(answer);
        }
        let message = format!("the agent of {} runs an earlier release: only commands in UTF-8", self.key.worker);
        Err(Error::own(reason::AGENT_TOO_OLD, Code::Unimplemented, Outcome::Absent, message))
    }

    /// Has the agent itself copy files, in place of running a command: they are written to standard input, or arrive as standard
    /// output, as a stream of `CopyPart` or `ProjectPart`. Only for a command with an id. False: an older agent, which does nothing then.
    ///
    /// # Errors
    /// The refusal of the agent, or that it was not reachable.
    pub async fn copy(&self, copy: FileCopy) -> Result<bool, Error> {
        let input = matches!(copy.direction, Some(Direction::Receive(_) | Direction::Project(_)));
        let request = ExecuteRequest { command: none(), copy: Some(copy), input, ..self.request() };
        Ok(self.execute(request).await?.copies)
    }

    fn request(&self) -> ExecuteRequest {
        let (lease, execution) = self.subject();
        let (merge_output, terminal) = (self.merge_output, self.terminal);
        ExecuteRequest {
            lease,
            execution,
            merge_output,
            terminal,
            folder: self.folder.clone(),
            no_cache: self.no_cache,
            ..Default::default()
        }
    }

    async fn execute(&self, request: ExecuteRequest) -> Result<ExecuteResponse, Error> {
        self.call(&request, async |mut agent, r| agent.execute(r).await).await
    }

    /// Whether the command runs, or how it ended.
    ///
    /// # Errors
    /// The refusal of the agent, or that it was not reachable.
    pub async fn standing(&self) -> Result<GetExecutionResponse, Error> {
        let (lease, execution) = self.subject();
        let request = GetExecutionRequest { lease, execution };
        self.call(&request, async |mut agent, r| agent.get_execution(r).await).await
    }

    /// Sends a signal to the command.
    ///
    /// # Errors
    /// The refusal of the agent, or that it was not reachable.
    pub async fn signal(&self, signal: i32) -> Result<(), Error> {
        let (lease, execution) = self.subject();
        let request = SignalExecutionRequest { lease, execution, signal, ..Default::default() };
        self.call(&request, async |mut agent, r| agent.signal_execution(r).await).await?;
        Ok(())
    }

    /// Closes output streams that are no longer read. The command gets SIGPIPE when it next writes there, as in a
    /// pipeline; an older agent sends the signal at once.
    ///
    /// # Errors
    /// The refusal of the agent, or that it was not reachable.
    pub async fn close_output(&self, stdout: bool, stderr: bool) -> Result<(), Error> {
        let ((lease, execution), signal) = (self.subject(), limits::SIGPIPE);
        let request = SignalExecutionRequest { lease, execution, signal, close_stdout: stdout, close_stderr: stderr };
        self.call(&request, async |mut agent, r| agent.signal_execution(r).await).await?;
        Ok(())
    }

    /// Writes `data` at `offset` of the command's standard input, and closes it with `end`. Returns the offset after it.
    ///
    /// # Errors
    /// The refusal of the agent, or that it was not reachable.
    pub async fn write(&self, mut offset: u64, data: &[u8], end: bool) -> Result<u64, Error> {
        let until = offset + data.len() as u64;
        let (mut left, mut unread) = (data, UNREAD);
        loop {
            let piece = &left[..left.len().min(limits::INPUT)];
            let last = piece.len() == left.len();
            let request = || {
                let (lease, execution) = self.subject();
                WriteInputRequest { lease, execution, offset, data: piece.to_vec(), end: end && last }
            };
            let accepted = self.call_anew(request, async |mut agent, r| agent.write_input(r).await).await?.accepted;
            if accepted >= until && last {
                return Ok(until);
            }
            let taken = accepted.saturating_sub(offset).min(piece.len() as u64);
            if taken == 0 {
                // The job has not read what it was given; its end shows on the attachment.
                tokio::time::sleep(unread.pause()).await;
            } else {
                unread.reset();
            }
            offset += taken;
            left = &left[usize::try_from(taken).unwrap_or(left.len())..];
        }
    }

    /// Whether the command has read any of its standard input; `None` where an older agent does not tell.
    ///
    /// # Errors
    /// The refusal of the agent, or that it was not reachable.
    pub async fn has_read_input(&self) -> Result<Option<bool>, Error> {
        Ok(self.write_nothing().await?.read)
    }

    /// How many bytes of standard input the agent has taken so far: the offset at which [`Execution::write`] goes on where
    /// another process has written before.
    ///
    /// # Errors
    /// The refusal of the agent, or that it was not reachable.
    pub async fn written(&self) -> Result<u64, Error> {
        Ok(self.write_nothing().await?.accepted)
    }

    async fn write_nothing(&self) -> Result<WriteInputResponse, Error> {
        let (lease, execution) = self.subject();
        let request = WriteInputRequest { lease, execution, ..Default::default() };
        self.call(&request, async |mut agent, r| agent.write_input(r).await).await
    }

    /// Gives the command's terminal another size.
    ///
    /// # Errors
    /// The refusal of the agent, or that it was not reachable.
    pub async fn resize(&self, rows: u16, columns: u16) -> Result<(), Error> {
        let request = ResizeTerminalRequest { execution: self.subject().1, size: Some(size(rows, columns)) };
        self.call(&request, async |mut agent, r| agent.resize_terminal(r).await).await?;
        Ok(())
    }

    /// Removes the output that the agent keeps of a command with an id, once that has ended: it takes space on the worker
    /// until the end of the lease. False if something that the command started still runs.
    ///
    /// # Errors
    /// The refusal of the agent, or that it was not reachable.
    pub async fn remove_output(&self) -> Result<bool, Error> {
        let request = RemoveOutputRequest { execution: self.subject().1 };
        Ok(self.call(&request, async |mut agent, r| agent.remove_output(r).await).await?.removed)
    }

    /// Follows the output from its beginning. The command waits while it is far ahead of what was read: drop the attachment
    /// to let it go on.
    pub fn attach(&self) -> Attachment<'_> {
        Attachment {
            execution: self,
            stream: None,
            stdout: 0,
            stderr: 0,
            pending: None,
            backoff: BACKOFF,
            lost: None,
            ended: false,
        }
    }

    /// The lease and the command, as requests have them: in one field or in the other.
    fn subject(&self) -> (Option<LeaseProof>, Option<NamedExecution>) {
        let lease = Some(proof(&self.key));
        match &self.id {
            None => (lease, None),
            Some(id) => (None, Some(NamedExecution { lease, id: id.clone() })),
        }
    }

    /// The agent's refusal. One that knows no ids misses the lease, which is in a field that it does not know.
    fn refusal(&self, status: &Status) -> Error {
        let error = Error::from_status(status);
        if self.key.secret.is_visit() && error.is("WRONG_SECRET") {
            let message = format!("the agent of {} runs an earlier release, which knows no visits", self.key.worker);
            return Error::own(reason::AGENT_TOO_OLD, Code::Unimplemented, Outcome::Absent, message);
        }
        if self.id.is_none() || !error.violations().iter().any(|violation| violation.field == "lease") {
            return error;
        }
        let message = format!("the agent of {} runs an earlier release: only one command per lease", self.key.worker);
        Error::own(reason::AGENT_TOO_OLD, Code::Unimplemented, Outcome::Absent, message)
    }

    fn agent(&self) -> Result<ExecutionServiceClient<Channel>, Error> {
        let channel = self.reach.lock().channel.clone();
        channel.map(ExecutionServiceClient::new).ok_or_else(|| {
            let message = format!("the agent of {} is not connected to the cluster", self.key.worker);
            Error::own(reason::UNREACHABLE, Code::Unavailable, Outcome::Absent, message)
        })
    }

    /// Calls until the agent answers or is out of reach for too long. Every call may be repeated: Execute attaches to
    /// what it finds, input has offsets, and a signal sent twice is a signal.
    async fn call<Q, A, F>(&self, request: &Q, send: F) -> Result<A, Error>
    where
        Q: Clone,
        F: AsyncFn(ExecutionServiceClient<Channel>, Request<Q>) -> Result<tonic::Response<A>, Status>,
    {
        self.call_anew(|| request.clone(), send).await
    }

    /// The same with a request that is made for each attempt, so that a large one is not copied for it.
    async fn call_anew<Q, A, F>(&self, request: impl Fn() -> Q, send: F) -> Result<A, Error>
    where
        F: AsyncFn(ExecutionServiceClient<Channel>, Request<Q>) -> Result<tonic::Response<A>, Status>,
    {
        let until = deadline(self.give_up);
        let mut backoff = BACKOFF;
        loop {
            let mut sent = Request::new(request());
            sent.set_timeout(limits::CALL);
            let error = match self.agent() {
                Err(error) => error,
                Ok(agent) => match tokio::time::timeout(limits::CALL, send(agent, sent)).await {
                    Ok(Ok(answer)) => return Ok(answer.into_inner()),
                    Ok(Err(status)) => self.refusal(&status),
                    Err(_) => silent(&self.reach.lock().endpoint),
                },
            };
            if !is_transient(&error) || Instant::now() >= until {
                return Err(Box::pin(self.explain_wrong_agent(error)).await);
            }
            self.again(&mut backoff, &error).await;
        }
    }

    /// Extends the message if an agent at a loopback address denies a lease that the cluster still has. The lease names that
    /// address as the worker's host sees it, so on another machine it can lead to an agent of a different cluster.
    async fn explain_wrong_agent(&self, error: Error) -> Error {
        let is_denied = error.is("STALE_LEASE") || error.is("WORKER_NOT_FOUND");
        let agent = ExecutionEndpoint::parse(&self.reach.lock().endpoint);
        let Some(agent) = agent.filter(|agent| is_denied && is_loopback(&agent.address)) else { return error };
        let request = GetLeaseRequest { worker: self.key.worker.to_string(), read: None };
        let response = self.client.ask_with(Patience::once(limits::ASK), request).await;
        match response.ok().and_then(|response| response.answer.lease) {
            Some(lease) if lease.epoch == self.key.epoch && !lease.interrupted => error.with_note(&format!(
                "the cluster still has this lease, so {} probably leads to a different agent from this machine; \
                 set `listen` and `advertise` of the worker's agent to an address that clients can reach",
                agent.address
            )),
            _ => error,
        }
    }

    /// Waits a little, and asks the registry whether the agent is served elsewhere by now.
    async fn again(&self, backoff: &mut Backoff, error: &Error) {
        tracing::debug!(worker = %self.key.worker, %error, "the agent is not reachable; trying again");
        tokio::time::sleep(backoff.pause()).await;
        let request = GetLeaseRequest { worker: self.key.worker.to_string(), read: None };
        let answered = self.client.ask_with(Patience::within(limits::ASK), request).await;
        let found = answered.ok().and_then(|answered| answered.answer.lease);
        let Some(lease) = found.filter(|l| l.epoch == self.key.epoch) else { return };
        let mut reach = self.reach.lock();
        if lease.execution_endpoint != reach.endpoint
            && let Ok(found) = Reach::new(lease.execution_endpoint)
        {
            *reach = found;
        }
    }
}

pub(crate) fn proof(key: &LeaseKey) -> LeaseProof {
    let (worker, secret) = (key.worker.to_string(), key.secret.bytes().to_vec());
    LeaseProof { worker, epoch: key.epoch, secret, granted_revision: key.granted_revision }
}

/// A program that no machine has, for agents that know only commands.
fn none() -> Vec<String> {
    vec!["/proc/remuda/none".to_owned()]
}

fn size(rows: u16, columns: u16) -> TerminalSize {
    TerminalSize { rows: rows.into(), columns: columns.into() }
}

fn silent(endpoint: &str) -> Error {
    let message = format!("the agent at {endpoint} did not answer within {:?}", limits::CALL);
    Error::own(reason::DEADLINE_PASSED, Code::DeadlineExceeded, Outcome::Unknown, message)
}

/// The output of a command as it is written.
#[derive(Debug)]
pub struct Attachment<'a> {
    execution: &'a Execution,
    stream: Option<Streaming<AttachExecutionResponse>>,
    stdout: u64,
    stderr: u64,
    /// Output that follows a gap, which is reported first.
    pending: Option<Output>,
    backoff: Backoff,
    /// Since when the agent is not reachable. While a stream is open it is, however long the command prints nothing.
    lost: Option<Instant>,
    ended: bool,
}

impl Attachment<'_> {
    /// The next piece of output; `None` after [`Output::Exit`]. Dropping this future loses nothing.
    ///
    /// # Errors
    /// The refusal of the agent, or that it was not reachable for a minute; then the next call tries again.
    pub async fn next(&mut self) -> Option<Result<Output, Error>> {
        loop {
            if let Some(pending) = self.pending.take() {
                return Some(Ok(pending));
            }
            if self.ended {
                return None;
            }
            let step = match &mut self.stream {
                None => self.open().await,
                Some(stream) => stream.message().await.map_err(|status| Error::from_status(&status)),
            };
            match step {
                Ok(Some(message)) => {
                    self.backoff.reset();
                    if let Some(output) = self.take(message) {
                        return Some(Ok(output));
                    }
                }
                // Just opened, or ended without an exit: then it is opened again.
                Ok(None) => self.reopen().await,
                Err(error) => {
                    self.stream = None;
                    let lost = *self.lost.get_or_insert_with(Instant::now);
                    if !is_transient(&error) || lost.elapsed() > self.execution.give_up {
                        self.lost = None;
                        return Some(Err(error));
                    }
                    self.execution.again(&mut self.backoff, &error).await;
                }
            }
        }
    }

    /// Opens the stream where the last one broke; its first message is still to come.
    async fn open(&mut self) -> Result<Option<AttachExecutionResponse>, Error> {
        let (lease, execution) = self.execution.subject();
        let request =
            AttachExecutionRequest { lease, execution, stdout_offset: self.stdout, stderr_offset: self.stderr };
        let mut agent = self.execution.agent()?;
        let opened = tokio::time::timeout(limits::OPEN, agent.attach_execution(Request::new(request))).await;
        let stream = match opened {
            Ok(Ok(response)) => response.into_inner(),
            Ok(Err(status)) => return Err(self.execution.refusal(&status)),
            Err(_) => return Err(silent(&self.execution.reach.lock().endpoint)),
        };
        self.lost = None;
        let stream = self.stream.insert(stream);
        stream.message().await.map_err(|status| Error::from_status(&status))
    }

    /// A stream that ended without an exit belongs to an agent that is stopping.
    async fn reopen(&mut self) {
        self.stream = None;
        tokio::time::sleep(self.backoff.pause()).await;
    }

    fn take(&mut self, message: AttachExecutionResponse) -> Option<Output> {
        let (seen, chunk, make): (&mut u64, _, fn(Vec<u8>) -> Output) = match message.part? {
            Part::Stdout(chunk) => (&mut self.stdout, chunk, Output::Stdout),
            Part::Stderr(chunk) => (&mut self.stderr, chunk, Output::Stderr),
            Part::Exit(exit) => {
                self.ended = true;
                return Some(Output::Exit(exit));
            }
        };
        let end = chunk.offset + chunk.data.len() as u64;
        if end <= *seen {
            return None;
        }
        let (gap, known) = (chunk.offset.saturating_sub(*seen), seen.saturating_sub(chunk.offset));
        *seen = end;
        let mut data = chunk.data;
        data.drain(..usize::try_from(known).unwrap_or(0));
        if gap > 0 {
            self.pending = (!data.is_empty()).then(|| make(data));
            return Some(Output::Dropped(gap));
        }
        Some(make(data))
    }
}
