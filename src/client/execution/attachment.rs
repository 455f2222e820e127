//! Reads a command's output, and resumes at the same offsets when the stream breaks.

use remuda_wire::agent::v1::attach_execution_response::Part;
use remuda_wire::agent::v1::{AttachExecutionRequest, AttachExecutionResponse};
use tonic::{Request, Streaming};

use super::{Execution, Output, RECONNECT_BACKOFF, agent_timeout_error, limits};
use crate::agent::AgentOutage;
use crate::backoff::Backoff;
use crate::error::Error;

/// A stream of a command's output that reconnects automatically. Created by [`Execution::attach`].
#[derive(Debug)]
pub struct Attachment<'a> {
    execution: &'a Execution,
    stream: Option<Streaming<AttachExecutionResponse>>,
    stdout: u64,
    stderr: u64,
    /// Output that arrived after some bytes were lost. It is held back until the loss has been reported as
    /// [`Output::Dropped`].
    pending: Option<Output>,
    backoff: Backoff,
    /// The failed attempts since the agent became unreachable. An open stream counts as reachable, even if the command
    /// prints nothing.
    outage: Option<AgentOutage>,
    ended: bool,
}

impl<'a> Attachment<'a> {
    /// Creates an attachment that starts at the beginning of the output. The stream is opened by the first read.
    pub(super) fn new(execution: &'a Execution) -> Self {
        Self {
            execution,
            stream: None,
            stdout: 0,
            stderr: 0,
            pending: None,
            backoff: RECONNECT_BACKOFF,
            outage: None,
            ended: false,
        }
    }

    /// Returns the next piece of output, or `None` after [`Output::Exit`]. This method is cancel safe: dropping its
    /// future loses no output.
    ///
    /// # Errors
    /// Fails if the agent refuses the request or stays unreachable for too long, which is five minutes by default. The
    /// next call then tries again.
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
                    if let Some(output) = self.handle_message(message) {
                        return Some(Ok(output));
                    }
                }
                // The stream ended without an exit status, so open it again.
                Ok(None) => self.reopen().await,
                Err(error) => {
                    self.stream = None;
                    let timeout = self.execution.unreachable_timeout;
                    let outage = self.outage.get_or_insert_with(|| AgentOutage::begin(timeout));

                    let retry = if error.is_transient() {
                        Box::pin(self.execution.prepare_retry(outage, &mut self.backoff, error)).await
                    } else {
                        Err(error)
                    };
                    if let Err(error) = retry {
                        self.outage = None;
                        return Some(Err(error));
                    }
                }
            }
        }
    }

    /// Opens the output stream at the offsets received so far, and waits for its first message.
    async fn open(&mut self) -> Result<Option<AttachExecutionResponse>, Error> {
        let (lease, execution) = self.execution.command_reference();
        let request =
            AttachExecutionRequest { lease, execution, stdout_offset: self.stdout, stderr_offset: self.stderr };
        let mut agent = self.execution.agent_client()?;
        let opened = tokio::time::timeout(limits::ATTACH_TIMEOUT, agent.attach_execution(Request::new(request))).await;
        let stream = match opened {
            Ok(Ok(response)) => response.into_inner(),
            Ok(Err(status)) => return Err(self.execution.error_from_status(&status)),
            Err(_) => return Err(agent_timeout_error()),
        };
        self.outage = None;
        self.execution.record_response();
        self.execution.hides_input.send_replace(false);
        let stream = self.stream.insert(stream);
        stream.message().await.map_err(|status| Error::from_status(&status))
    }

    /// Discards the output stream and sleeps for the next backoff delay, after which the caller opens a new one. This
    /// is needed when a stream ends without an exit status, which means that the agent is shutting down.
    async fn reopen(&mut self) {
        self.stream = None;
        tokio::time::sleep(self.backoff.pause()).await;
    }

    fn handle_message(&mut self, message: AttachExecutionResponse) -> Option<Output> {
        if let Some(hides_input) = message.hides_input {
            self.execution.hides_input.send_replace(hides_input);
        }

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
        let gap = chunk.offset.saturating_sub(*seen);
        let overlap = seen.saturating_sub(chunk.offset);
        *seen = end;
        let mut data = chunk.data;
        data.drain(..usize::try_from(overlap).unwrap_or(0));
        if gap > 0 {
            self.pending = (!data.is_empty()).then(|| make(data));
            return Some(Output::Dropped(gap));
        }
        Some(make(data))
    }
}
