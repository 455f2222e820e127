//! Sends and records the calls of someone who lacks a lease's secret. Both the random clients and the scripts make
//! them.

use anyhow::{Context as _, Result};
use remuda_client::{CallOptions, Client, Secret};
use remuda_wire::v1;

use super::client::last_number;
use crate::history::observations::{Detail, Details, JobReturn, JobReturnResponse, LeaseCall};
use crate::plan::pools::short_name;

/// A caller that knows leases, but not their secrets. Its methods return `None` if they get no definite response.
pub(super) struct CallerWithoutSecret<'a> {
    pub(super) client: &'a Client,
    pub(super) options: CallOptions,
    pub(super) details: &'a Details,
}

impl CallerWithoutSecret<'_> {
    /// Returns a worker by its name and job. The request is sent as it is, without the library's lookup of the epoch.
    pub(super) async fn return_by_job(self, call: &JobReturn) -> Result<Option<JobReturnResponse>> {
        let request = v1::ReturnWorkerToPoolRequest {
            worker: call.worker.clone(),
            job_id: call.job.clone(),
            epoch: if call.sends_epoch { call.epoch } else { 0 },
            work_stopped: call.work_stopped,
            actor: call.actor(),
            ..Default::default()
        };

        let response = match self.client.request_with(self.options.with_effect(), request).await {
            Ok(response) => returned(response.answer)?,
            Err(error) if error.is("EPOCH_NEEDED") => JobReturnResponse::EpochNeeded,
            Err(error) if error.is("LEASE_ENDED") => JobReturnResponse::LeaseEnded,
            Err(error) if error.is("JOB_NOT_FOUND") => JobReturnResponse::JobNotFound,
            Err(_) => return Ok(None),
        };

        self.details.put(&Detail::ReturnedByJob { call: call.clone(), response })?;
        Ok(Some(response))
    }

    /// Renews or returns a lease with a random secret, and returns whether the cluster accepted that.
    pub(super) async fn send_wrong_secret(
        self,
        call: LeaseCall,
        worker: &str,
        job: &str,
        epoch: u64,
    ) -> Result<Option<bool>> {
        let secret = Secret::random().bytes().to_vec();
        let result = match call {
            LeaseCall::Renew => {
                let renewals = vec![v1::Renewal { worker: worker.into(), epoch, secret, ttl: None }];
                let response = self.client.request_with(self.options, v1::RenewLeasesRequest { renewals }).await;
                response.map(|response| response.answer.results.iter().any(|result| result.refused.is_empty()))
            }
            LeaseCall::Return => {
                let request = v1::ReturnWorkerRequest {
                    worker: worker.into(),
                    job_id: job.into(),
                    epoch,
                    secret,
                    ..Default::default()
                };
                self.client.write_with(self.options, request).await.map(|_| true)
            }
        };

        let accepted = match result {
            Ok(accepted) => accepted,
            Err(error) if error.is("STALE_LEASE") => false,
            Err(_) => return Ok(None),
        };

        self.details.put(&Detail::WrongSecret { call, worker: short_name(worker), epoch, accepted })?;
        Ok(Some(accepted))
    }
}

fn returned(response: v1::ReturnWorkerToPoolResponse) -> Result<JobReturnResponse> {
    let header = response.header.context("the response has no header")?;
    Ok(JobReturnResponse::Returned {
        revision: header.revision,
        replica: header.served_by,
        epoch: response.epoch,
        return_id: last_number(&response.return_name).context("the return's name does not end in an id")?,
        already_returned: response.already_returned,
    })
}
