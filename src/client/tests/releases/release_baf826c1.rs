//! The API that release baf826c1 added. `generate` wrote this file; do not edit it.

use remuda_client::wire::convert::account::{
    account_to_proto as _, create_account_from_proto as _, enrol_agent_from_proto as _,
};
use remuda_client::wire::convert::agent::{
    cleaning_report_from_proto as _, heartbeat_from_proto as _, open_session_from_proto as _, parse_agent_id as _,
    registration_to_proto as _, to_shared_str as _, worker_assignment_to_proto as _,
};
use remuda_client::wire::convert::event::{event_to_proto as _, format_verdict as _, pool_of_event as _};
use remuda_client::wire::convert::failure_policy::{
    declaration_to_proto as _, job_key_to_proto as _, resume_probe_from_proto as _, unfence_job_key_from_proto as _,
};
use remuda_client::wire::convert::folders::conflicting_system_directory as _;
use remuda_client::wire::convert::history::worker_history_to_proto as _;
use remuda_client::wire::convert::host::{host_shape_from_proto as _, list_hosts_for_shape as _};
use remuda_client::wire::convert::job::{
    describe_job_from_proto as _, ended_job_to_proto as _, lease_id_from_proto as _, running_job_to_proto as _,
    stop_job_from_proto as _, visit_to_proto as _,
};
use remuda_client::wire::convert::lease::{
    MAX_RETURN_WAIT as _, acquire_from_proto as _, cancel_acquire_from_proto as _, granted_lease_to_proto as _,
    granted_renewal_to_proto as _, job_outcome_to_proto as _, lease_to_proto as _, prior_state_code as _,
    refused_renewal_to_proto as _, renewals_from_proto as _, return_to_pool_from_proto as _,
    return_worker_from_proto as _, unconfirmed_renewal_to_proto as _,
};
use remuda_client::wire::convert::log::{command_result_to_proto as _, command_to_proto as _};
use remuda_client::wire::convert::needs::need_to_proto as _;
use remuda_client::wire::convert::plan::{cleaning_plan_to_proto as _, receipt_to_proto as _};
use remuda_client::wire::convert::pool::{
    apply_pool_update as _, create_pool_from_proto as _, delete_pool_from_proto as _, pool_spec_to_proto as _,
    pool_to_proto as _, update_pool_from_proto as _, worker_counts_to_proto as _,
};
use remuda_client::wire::convert::queue::waiter_to_proto as _;
use remuda_client::wire::convert::request::{
    build_registry_request as _, format_request_id as _, parse_request_id as _, retry_metadata_from_proto as _,
    with_retry_metadata as _,
};
use remuda_client::wire::convert::returns::return_to_proto as _;
use remuda_client::wire::convert::root::root_source as _;
use remuda_client::wire::convert::sharing::{
    idle_hosts_to_proto as _, limits_for_job as _, shortage_to_proto as _, team_stats_to_proto as _,
};
use remuda_client::wire::convert::worker::{
    cordon_to_proto as _, drain_worker_from_proto as _, handover_to_proto as _, maintenance_reason_to_proto as _,
    operator_command_from_proto as _, restrict_to_lease as _, retired_reason_code as _, run_stage_code as _,
    state_filter_from_proto as _, worker_state_to_proto as _, worker_to_proto as _,
};
use remuda_client::wire::convert::{labels_to_proto as _, upper_snake_case as _};
use remuda_client::wire::mask::copy_fields as _;
use remuda_client::wire::placeholders::{TEMPLATE_PREFIX as _, expand as _, mask as _};
use remuda_client::wire::redact::redact_secrets as _;
use remuda_client::wire::selector::format_selector as _;
use remuda_client::wire::{HOST_STATUS_LEVEL as _, UNREAD_RESULTS_MAX as _};
use remuda_client::{ReturnOptions as _, ReturnedWorker as _};

use crate::prelude::*;

fn client_builder_replicas_file(this: ClientBuilder, path: impl Into<PathBuf>) -> ClientBuilder {
    ClientBuilder::replicas_file(this, path)
}

fn ended_is_access_denied(this: &Ended) -> bool {
    Ended::is_access_denied(this)
}

fn lease_renewal_due(this: &Lease) -> BootInstant {
    Lease::renewal_due(this)
}

fn login_replicas_path(name: &str) -> Result<PathBuf, Error> {
    Login::replicas_path(name)
}

fn return_options_outcome(this: ReturnOptions, outcome: JobOutcome) -> ReturnOptions {
    ReturnOptions::outcome(this, outcome)
}

fn return_options_exit_code(this: ReturnOptions, exit_code: impl Into<Option<u8>>) -> ReturnOptions {
    ReturnOptions::exit_code(this, exit_code)
}

fn return_options_epoch(this: ReturnOptions, epoch: impl Into<Option<u64>>) -> ReturnOptions {
    ReturnOptions::epoch(this, epoch)
}

fn return_options_work_stopped(this: ReturnOptions, work_stopped: bool) -> ReturnOptions {
    ReturnOptions::work_stopped(this, work_stopped)
}

fn return_options_wait(this: ReturnOptions, timeout: Duration) -> ReturnOptions {
    ReturnOptions::wait(this, timeout)
}

fn return_options_no_wait(this: ReturnOptions) -> ReturnOptions {
    ReturnOptions::no_wait(this)
}

async fn client_return_worker_by_job(
    this: &Client,
    worker: &WorkerId,
    job: &JobId,
    options: ReturnOptions,
) -> Result<ReturnedWorker, WorkerReturnError> {
    Client::return_worker_by_job(this, worker, job, options).await
}

mod example_1 {
    use remuda_client::wire::v1::JobOutcome;
    use remuda_client::{Client, JobId, ReturnOptions, WorkerId, WorkerReturnError};

    async fn on_job_failed(client: &Client, worker: &WorkerId, job: &JobId) -> Result<(), WorkerReturnError> {
        let options = ReturnOptions::default().outcome(JobOutcome::Failure).work_stopped(true);
        client.return_worker_by_job(worker, job, options).await?;
        Ok(())
    }
}
