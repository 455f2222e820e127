//! Operator clients, each of which briefly takes one of its workers out of service and then restores it.

use std::time::Duration;

use anyhow::{Context as _, Result};
use remuda_client::{CallResponse, Error};
use remuda_tests::guarantees::history::{Answer, Call, Condition, Effect};
use remuda_wire::v1::{self, ResponseHeader};

use super::{SimulatedClient, responses};
use crate::cluster::operator_actions::{ACTOR, NEMESIS_REASON};
use crate::history::observations::Detail;
use crate::plan::pools::short_name;
use crate::workload::generator::{OPERATORS, Role};

/// How many times to try restoring a worker. The end of the run restores any that remain.
const MAX_RESTORE_ATTEMPTS: u32 = 5;
/// The longest time that a worker stays out of service, in milliseconds. More would starve the other clients.
const MAX_OUT_OF_SERVICE_MS: u64 = 300;
/// The longest time that a drain stays in place, in milliseconds. This is long enough for drains to end some leases.
const MAX_DRAIN_MS: u64 = 1_500;
/// The drain deadline, in milliseconds.
const DRAIN_DEADLINE_MS: i32 = 200;
/// The reason attached to an immediate drain, which distinguishes its response from that of other drains.
const IMMEDIATE_DRAIN_REASON: &str = "now";
/// The maintenance reason of a worker that is held for examination.
const HELD_REASON: &str = "HELD";

/// An operator action.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OperatorAction {
    Cordon,
    Uncordon,
    Drain,
    DrainNow,
    Maintain,
    Hold,
    Resume,
}

/// The result of a successful operator action: its revision and the worker's new state.
type ActionResult = (u64, v1::Worker);

impl SimulatedClient {
    pub(super) async fn operate(&mut self) -> Result<()> {
        let Role::Operator(index) = self.role else { return Ok(()) };
        let own_workers: Vec<String> = (0..)
            .zip(&self.load.workers)
            .filter(|(number, _): &(u64, _)| number % OPERATORS == index)
            .map(|(_, worker)| worker.clone())
            .collect();
        let worker = self.stream.pick(&own_workers).clone();
        let verb = *self.stream.pick(&[
            OperatorAction::Cordon,
            OperatorAction::Drain,
            OperatorAction::DrainNow,
            OperatorAction::Maintain,
            OperatorAction::Hold,
        ]);

        let (_, action_result) = self.send_action(verb, &worker).await?;
        let (undo_action, max_pause_ms) = match verb {
            OperatorAction::Maintain | OperatorAction::Hold => (OperatorAction::Resume, MAX_OUT_OF_SERVICE_MS),
            OperatorAction::Drain => (OperatorAction::Uncordon, MAX_DRAIN_MS),
            OperatorAction::Cordon | OperatorAction::DrainNow | OperatorAction::Uncordon | OperatorAction::Resume => {
                (OperatorAction::Uncordon, MAX_OUT_OF_SERVICE_MS)
            }
        };
        if let Some((revision, worker)) = &action_result
            && matches!(verb, OperatorAction::Drain | OperatorAction::DrainNow)
        {
            self.record_drain(*revision, worker)?;
        }

        tokio::time::sleep(Duration::from_millis(self.stream.between(MAX_OUT_OF_SERVICE_MS / 10, max_pause_ms))).await;
        if let Some(lease) = action_result.filter(|_| verb == OperatorAction::Hold).and_then(|(_, worker)| worker.lease)
        {
            self.examine(&worker, lease.epoch).await?;
        }
        self.record_last_return(&worker).await?;

        for _ in 0..MAX_RESTORE_ATTEMPTS {
            if self.send_action(undo_action, &worker).await?.0 {
                break;
            }
        }
        Ok(())
    }

    /// Records a drain's deadline, unless another action has already replaced the drain.
    fn record_drain(&self, revision: u64, worker: &v1::Worker) -> Result<()> {
        let ours = worker
            .cordon
            .as_ref()
            .filter(|cordon| cordon.actor == ACTOR && cordon.reason != NEMESIS_REASON && cordon.drain_deadline_ms > 0);
        let Some(cordon) = ours else { return Ok(()) };
        let worker = short_name(&worker.name);
        let until = cordon.drain_deadline_ms;
        self.load.details.put(&match cordon.reason.as_str() {
            IMMEDIATE_DRAIN_REASON => Detail::DrainedNow { worker, revision, until },
            _ => Detail::Drained { worker, revision, until },
        })
    }

    /// Records how the API says that a worker's latest return ended. After an operator action, the outcome is often not
    /// Ready.
    async fn record_last_return(&self, name: &str) -> Result<()> {
        use v1::r#return::Result as ReportedResult;
        let ended = async {
            let request = v1::GetWorkerRequest { name: name.to_owned(), read: None };
            let name = self.client.request_with(self.call_options(), request).await.ok()?.answer.worker?.last_return;
            let request = v1::GetReturnRequest { name, ..Default::default() };
            self.client.request_with(self.call_options(), request).await.ok()?.answer.ret
        };
        let Some(ended) = ended.await else { return Ok(()) };
        let state = match ended.result() {
            ReportedResult::Unspecified => return Ok(()),
            ReportedResult::Accepted => Condition::Ready,
            ReportedResult::Retired => Condition::Retired,
            ReportedResult::Maintenance => Condition::Maintenance,
            ReportedResult::Lost => Condition::Lost,
        };
        let return_id = responses::last_number(&ended.name).context("the return's name does not end in an id")?;
        self.load.details.put(&Detail::ReturnEnded { return_id, revision: ended.ended_revision, state })
    }

    /// Records which marker files are on a held worker's host, provided that the worker was held throughout the check.
    async fn examine(&self, name: &str, epoch: u64) -> Result<()> {
        let Some(held) = self.held_since(name).await else { return Ok(()) };
        let Some(found) = self.load.hosts.examine(&short_name(name), epoch)? else { return Ok(()) };
        if self.held_since(name).await == Some(held) { self.load.hosts.record(&found) } else { Ok(()) }
    }

    /// Returns the revision at which a worker was put on hold, or `None` if it is not held or the read failed.
    async fn held_since(&self, name: &str) -> Option<u64> {
        let request = v1::GetWorkerRequest { name: name.to_owned(), read: None };
        let worker = self.client.request_with(self.call_options(), request).await.ok()?.answer.worker?;
        worker.maintenance.filter(|maintenance| maintenance.reason == HELD_REASON).map(|_| worker.revision)
    }

    /// Performs an operator action. Returns whether its outcome is definite (a success or a refusal), and the result if
    /// it succeeded.
    async fn send_action(&mut self, verb: OperatorAction, worker: &str) -> Result<(bool, Option<ActionResult>)> {
        let name = match verb {
            OperatorAction::Cordon => "cordon",
            OperatorAction::Uncordon => "uncordon",
            OperatorAction::Drain | OperatorAction::DrainNow => "drain",
            OperatorAction::Maintain => "maintain",
            OperatorAction::Hold => "hold",
            OperatorAction::Resume => "resume",
        };
        let call = Call::Operate { worker: short_name(worker), verb: name.to_owned() };
        let name = worker.to_owned();
        let actor = ACTOR.to_owned();

        self.invoke(&call)?;
        let call_options = self.call_options();
        let answered = match verb {
            OperatorAction::Cordon => {
                let request = v1::CordonWorkerRequest { name, actor, ..Default::default() };
                convert_response(self.client.write_with(call_options, request).await, |answer| {
                    (answer.header, answer.worker)
                })
            }
            OperatorAction::Uncordon => {
                let request = v1::UncordonWorkerRequest { name, actor, ..Default::default() };
                convert_response(self.client.write_with(call_options, request).await, |answer| {
                    (answer.header, answer.worker)
                })
            }
            OperatorAction::Drain => {
                let deadline = Some(prost_types::Duration { seconds: 0, nanos: DRAIN_DEADLINE_MS * 1_000_000 });
                let request = v1::DrainWorkerRequest { name, actor, deadline, ..Default::default() };
                convert_response(self.client.write_with(call_options, request).await, |answer| {
                    (answer.header, answer.worker)
                })
            }
            OperatorAction::DrainNow => {
                let request = v1::DrainWorkerRequest {
                    name,
                    actor,
                    reason: IMMEDIATE_DRAIN_REASON.to_owned(),
                    ..Default::default()
                };
                convert_response(self.client.write_with(call_options, request).await, |answer| {
                    (answer.header, answer.worker)
                })
            }
            OperatorAction::Maintain | OperatorAction::Hold => {
                let hold = verb == OperatorAction::Hold;
                let request = v1::SetMaintenanceRequest { name, actor, hold, ..Default::default() };
                convert_response(self.client.write_with(call_options, request).await, |answer| {
                    (answer.header, answer.worker)
                })
            }
            OperatorAction::Resume => {
                let request = v1::ResumeWorkerRequest { name, actor, ..Default::default() };
                convert_response(self.client.write_with(call_options, request).await, |answer| {
                    (answer.header, answer.worker)
                })
            }
        };

        let (answer, node, attempt, action_result) = answered?;
        let decided = matches!(answer, Answer::Ok { .. } | Answer::Refused { .. });
        self.complete(&call, node, answer, attempt)?;
        Ok((decided, action_result))
    }
}

fn convert_response<T>(
    answered: Result<CallResponse<T>, Error>,
    parts: impl FnOnce(T) -> (Option<ResponseHeader>, Option<v1::Worker>),
) -> Result<(Answer, u64, u32, Option<ActionResult>)> {
    match answered {
        Ok(CallResponse { answer, attempt, .. }) => {
            let (header, worker) = parts(answer);
            let ResponseHeader { revision, served_by, .. } = header.context("the response has no header")?;
            let action_result = worker.map(|worker| (revision, worker));
            Ok((Answer::Ok { revision, effect: Effect::Done }, served_by, attempt, action_result))
        }
        Err(error) => {
            let (answer, node) = responses::failed(&error);
            Ok((answer, node, 1, None))
        }
    }
}
