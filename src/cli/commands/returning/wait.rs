//! Waits for the result of `remuda return`, and tells the user if cleaning cannot start until the worker's former
//! holder or the processes of its job have stopped using it.

use std::time::{Duration, Instant};

use remuda_client::{Client, Error, Outcome, WorkerId, WorkerReturnError};
use remuda_daemon::escape;
use remuda_wire::v1::{
    Declaration, GetReturnResponse, GetWorkerRequest, Handover, Return, ReturnWorkerResponse, r#return,
};
use tonic::Code;

use crate::error::Failure;
use crate::output::formatting::{format_seconds, short_name};
use crate::output::streams::print_note;
use crate::output::{self, Format, handover, tables};
use crate::process_table;

/// How long `return` waits for cleaning to finish. For other timeouts, use `--no-wait` and `returns get --wait`.
const CLEANING_TIMEOUT: Duration = Duration::from_secs(5 * 60);
/// How often `return` asks what an unfinished cleaning is waiting for.
const WAIT_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The longest time that `remuda return` waits for a worker's former holder to stop using it. If the holder's deadline
/// is further away, the command fails instead of waiting.
const MAX_HANDOVER_WAIT: Duration = CLEANING_TIMEOUT;
/// How long to wait for a `remuda acquire -- CMD` on this machine to stop using the worker, if its deadline is beyond
/// [`MAX_HANDOVER_WAIT`]. With the default TTL, it stops in half this time.
const LOCAL_COMMAND_STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// The status of a returned worker's former holder, which decides how long the command waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Holder {
    /// The lease's holder returned the worker itself, so it is no longer using it.
    Stopped,
    /// The holder is a `remuda acquire -- CMD` on this machine, which stops after its next renewal.
    LocalCommand,
    Unknown,
}

/// A worker that has been given back to its pool. The cluster has committed the end of its lease, but its cleaning may
/// not have finished.
pub(super) struct BegunReturn {
    pub(super) worker: WorkerId,
    /// The resource name of the cluster's `Return` record, which tracks the worker's cleaning.
    pub(super) name: String,
    pub(super) holder: Holder,
}

impl BegunReturn {
    /// Prints the name of the record that tracks the worker's cleaning, and tells the user if cleaning must wait for
    /// the worker's former holder to stop.
    pub(super) async fn report_without_waiting(self, client: &Client, format: Format) -> Result<(), Failure> {
        self.announce_handover(client).await;
        self.print_name(format)
    }

    /// Waits until the worker has been cleaned and checked, and prints the result. `may_declare` says that the return
    /// may have declared the worker broken or not reusable.
    pub(super) async fn wait_and_report(
        self,
        client: &Client,
        format: Format,
        may_declare: bool,
    ) -> Result<(), Failure> {
        let mut delay = self.announce_handover(client).await;
        if delay > MAX_HANDOVER_WAIT && self.holder == Holder::LocalCommand {
            // The calls below report the result or the error.
            let _ = client.wait_return(&self.name, LOCAL_COMMAND_STOP_TIMEOUT).await;
            delay = self.fetch_handover(client).await.map_or(Duration::ZERO, |(_, left)| left);
        }
        if delay > MAX_HANDOVER_WAIT {
            return Err(self.into_handover_failure());
        }

        let deadline = Instant::now() + delay + CLEANING_TIMEOUT;
        if let Some(why) = self.wait_unless_awaited(client, deadline).await {
            print_note(format_args!("remuda: {why}"));
            return self.print_name(format);
        }

        let ret = match client.finish_return(&self.name, deadline.saturating_duration_since(Instant::now())).await {
            // Maintenance is the expected result for a worker that was declared broken.
            Err(WorkerReturnError::Maintenance { reason, .. }) if reason == "DECLARED_BROKEN" => {
                client.wait_return(&self.name, CLEANING_TIMEOUT).await?
            }
            // The lease alone authorizes the return, but reading the result requires an account.
            Err(WorkerReturnError::Unfinished { last, .. })
                if last.is_from_cluster() && last.code() == Code::Unauthenticated =>
            {
                print_note("returned; an access token is needed to see whether the worker is clean");
                return self.print_name(format);
            }
            ended => ended?,
        };

        let took = format_seconds(ret.took.and_then(|took| took.try_into().ok()).unwrap_or_default());
        let mut sentence = format!("{} is {} ({took}).", short_name(&ret.worker), tables::describe_return_result(&ret));
        if may_declare && let Some(declared) = self.fetch_later_declaration(client, &ret).await {
            sentence = format!("{} is declared {declared}, and gets no further job.", short_name(&ret.worker));
        }
        output::print_confirmation(format, &GetReturnResponse { header: None, ret: Some(ret) }, &sentence)
    }

    /// Waits for the return to end, and says what it is waiting for. Stops with an explanation if that is this process
    /// or the job that it belongs to.
    async fn wait_unless_awaited(&self, client: &Client, deadline: Instant) -> Option<String> {
        let worker = short_name(self.worker.as_str());
        if remuda_client::is_own_deferred_return(&self.name) {
            return Some(format!("{worker} will be returned when this job exits"));
        }

        let mut announced = String::new();
        while Instant::now() < deadline {
            // The caller's final request reports any error.
            let ret = client.wait_return(&self.name, WAIT_POLL_INTERVAL).await.ok()?;
            if ret.result() != r#return::Result::Unspecified {
                break;
            }

            let Some(waiting) = ret.waiting.filter(|waiting| waiting.handover.is_none()) else { continue };
            if let Some(process) = process_table::own_lineage().find(|process| waiting.detail.contains(process)) {
                return Some(format!(
                    "{worker} is returned, and will be cleaned once {process} has left its directory"
                ));
            }
            if waiting.detail != announced {
                print_note(format_args!("remuda: the cleaning of {worker} waits: {}", escape::line(&waiting.detail)));
                announced = waiting.detail;
            }
        }
        None
    }

    /// Tells the user if cleaning cannot start until the worker's former holder has stopped. Returns the longest that
    /// this can take, or zero if there is no such delay.
    async fn announce_handover(&self, client: &Client) -> Duration {
        let Some((waiting, left)) = self.fetch_handover(client).await else { return Duration::ZERO };
        let worker = short_name(self.worker.as_str());

        print_note(format_args!("remuda: the cleaning of {worker} {}", handover::describe_wait(&waiting)));
        if waiting.epoch == 0 {
            print_note(format_args!("hint: {}", handover::describe_remedy(&worker)));
        } else {
            print_note(format_args!(
                "hint: if the work has stopped, repeat this command with `--epoch {} --work-stopped`",
                waiting.epoch
            ));
        }
        left
    }

    /// Asks the cluster whether cleaning is waiting for the worker's former holder to stop. Returns the details of that
    /// wait and the time until its deadline, or `None` if there is no wait or the request fails.
    async fn fetch_handover(&self, client: &Client) -> Option<(Handover, Duration)> {
        if self.holder == Holder::Stopped {
            return None;
        }

        let response = client.request(GetWorkerRequest { name: self.worker.to_string(), read: None }).await.ok()?;
        let waiting = response.worker?.handover?;
        let left = Duration::from_millis(waiting.deadline_ms.saturating_sub(response.header?.log_time_ms));

        // If this return has ended, the handover belongs to a later one.
        let ret = client.wait_return(&self.name, Duration::ZERO).await.ok()?;
        (ret.result() == r#return::Result::Unspecified).then_some((waiting, left))
    }

    /// Checks whether the worker was declared broken or not reusable after the return `ret` had found it clean. Returns
    /// the declaration as text for a message, or `None` if none is found.
    async fn fetch_later_declaration(&self, client: &Client, ret: &Return) -> Option<&'static str> {
        if ret.result() != r#return::Result::Accepted {
            return None;
        }

        let response = client.request(GetWorkerRequest { name: self.worker.to_string(), read: None }).await.ok()?;
        match response.worker?.declared() {
            Declaration::Broken => Some("broken"),
            Declaration::DoNotReuse => Some("not reusable"),
            Declaration::Unspecified => None,
        }
    }

    fn print_name(self, format: Format) -> Result<(), Failure> {
        output::print(format, &ReturnWorkerResponse { header: None, return_name: self.name })
    }

    fn into_handover_failure(self) -> Failure {
        let message = "the lease has ended, but the former holder's deadline is too far away to wait for";
        let last = Error::local(handover::NEED_KIND, Code::DeadlineExceeded, Outcome::Unknown, message);
        WorkerReturnError::Unfinished { return_name: self.name, committed: true, last }.into()
    }
}
