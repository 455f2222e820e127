//! The actions in which a random client does without its lease's secret, as an external scheduler would.

use anyhow::Result;
use remuda_tests::guarantees::history::{Answer, Call, Effect};

use super::SimulatedClient;
use crate::history::observations::{JobReturn, JobReturnResponse, LeaseCall};
use crate::plan::pools::short_name;
use crate::workload::without_secret::CallerWithoutSecret;

impl SimulatedClient {
    /// Returns the held worker by its job, and records that as an ordinary return.
    ///
    /// Unless this call ends the lease, the history gets an unknown outcome, because one of its duplicates may do so.
    pub(super) async fn return_by_job(&mut self) -> Result<()> {
        let Some(held) = self.held.take() else { return Ok(()) };
        let request = JobReturn {
            worker: held.worker.clone(),
            job: held.job.clone(),
            epoch: held.epoch,
            sends_epoch: self.stream.chance(500),
            work_stopped: self.stream.chance(500),
        };
        let call = Call::Return {
            worker: short_name(&held.worker),
            job: held.job.clone(),
            epoch: held.epoch,
            declared: false,
        };

        self.invoke(&call)?;
        let response = self.without_secret().return_by_job(&request).await?;
        self.last_job_return = Some(request);
        self.remember_ended_lease(held);

        match response {
            Some(JobReturnResponse::Returned { revision, replica, return_id, already_returned: false, .. }) => {
                self.complete(&call, replica, Answer::Ok { revision, effect: Effect::Returned { return_id } }, 1)
            }
            // The `by_job` checker verifies these responses, which must not count as failed calls.
            Some(_) => {
                self.load.recorder.complete(
                    self.process,
                    &call,
                    0,
                    &Answer::Unknown { reason: "NOT_JUDGED".into() },
                    1,
                )?;
                self.begin_process()
            }
            None => self.complete(&call, 0, Answer::Unknown { reason: "RETURN_BY_JOB_FAILED".into() }, 1),
        }
    }

    /// Sends the latest return by job again. Its worker has usually had other leases since then.
    pub(super) async fn repeat_return_by_job(&self) -> Result<()> {
        let Some(request) = &self.last_job_return else { return Ok(()) };
        self.without_secret().return_by_job(request).await.map(drop)
    }

    /// Tries to renew or return the held lease with a wrong secret.
    pub(super) async fn send_wrong_secret(&mut self) -> Result<()> {
        let Some(held) = &self.held else { return Ok(()) };
        let call = *self.stream.pick(&[LeaseCall::Renew, LeaseCall::Return]);
        self.without_secret().send_wrong_secret(call, &held.worker, &held.job, held.epoch).await.map(drop)
    }

    fn without_secret(&self) -> CallerWithoutSecret<'_> {
        CallerWithoutSecret { client: &self.client, options: self.call_options(), details: &self.load.details }
    }
}
