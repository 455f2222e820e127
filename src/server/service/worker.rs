//! Implements the gRPC `WorkerService`, which reads workers and applies operator actions to them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use remuda_registry::account::Scope;
use remuda_registry::command::Operation;
use remuda_registry::limits::{ID_BYTES_MAX, OWN_ORDERS_LEVEL};
use remuda_registry::refusal::Refusal;
use remuda_registry::worker::Source;
use remuda_registry::{Command, LogTime, Outcome, SessionId};
use remuda_wire::convert::Violations;
use remuda_wire::convert::obligation::{obligation_to_proto, source_for_hosts, source_from_proto};
use remuda_wire::convert::request::build_registry_request;
use remuda_wire::convert::worker::{
    OperatorRequest, drain_worker_from_proto, operator_command_from_proto, restrict_to_lease, state_filter_from_proto,
};
use remuda_wire::mask::{ReadMask, is_path};
use remuda_wire::{name, selector, v1};
use tonic::Response;

use super::call::calls;
use super::middleware::Deadline;
use super::{history, validate_read_options};
use crate::access::{self, About};
use crate::failure::Failure;
use crate::lists::pagination::query_hash;
use crate::lists::worker_list::{self, WorkerList};
use crate::replica::Replica;
use crate::util::method::method;

/// The name of the protobuf message to which read masks apply.
const WORKER_MESSAGE_NAME: &str = "remuda.v1.Worker";

/// The gRPC service for workers and operator actions.
pub(crate) struct WorkerService {
    replica: Arc<Replica>,
}

impl WorkerService {
    /// Creates the service for `replica`.
    pub(crate) fn new(replica: Arc<Replica>) -> Self {
        Self { replica }
    }

    async fn get(&self, request: v1::GetWorkerRequest, deadline: Instant) -> Result<v1::GetWorkerResponse, Failure> {
        let mut found = Violations::default();
        let worker = found.take("name", name::worker(&request.name));
        validate_read_options(&mut found, request.read.as_ref());
        let worker = found.finish(worker)?;
        let point = self.replica.prepare_read(About::Worker(&worker), request.read.as_ref(), deadline).await?;
        let found = worker_list::get(&self.replica.node, &worker).await?;
        let (shown, message) = found.ok_or(Refusal::WorkerNotFound { worker })?;
        Ok(v1::GetWorkerResponse { header: Some(self.replica.read_header(point, shown)?), worker: Some(message) })
    }

    async fn list(
        &self,
        request: v1::ListWorkersRequest,
        deadline: Instant,
    ) -> Result<v1::ListWorkersResponse, Failure> {
        let mut found = Violations::default();
        let parent = found.take("parent", name::parent(&request.parent));
        let all = !matches!(parent, Some(name::Parent::Worker(_)));
        found.require(all, "parent", "must be empty, `pools/-` or `pools/{pool}`");
        let selector = found.take("selector", selector::parse(&request.selector));
        let states = state_filter_from_proto(&mut found, "states", &request.states);
        let size = found.page_size("page_size", request.page_size);
        // The ID is hashed once per pool, under the state's lock.
        found.require(request.worker_id.len() <= ID_BYTES_MAX, "worker_id", "is too long to be an id");

        let paths = request.read_mask.map(|mask| mask.paths).unwrap_or_default();
        for path in paths.iter().filter(|path| !is_path(WORKER_MESSAGE_NAME, path)) {
            found.add("read_mask", format!("{path:?} is not a field of a worker"));
        }

        let query_text = format!("{states:?} {paths:?}");
        let query = query_hash(&[
            "workers",
            &request.parent,
            &request.selector,
            &request.worker_id,
            &request.job_id,
            &query_text,
        ]);
        let token = self.replica.pages.token_in(&mut found, &request.page_token, query);
        validate_read_options(&mut found, request.read.as_ref());
        let (parent, selector) = found.finish(parent.zip(selector))?;

        let page = self.replica.page(About::filtered(&parent), token, query, request.read.as_ref(), deadline).await?;
        let node = &self.replica.node;
        // Report an unknown pool as an error rather than as an empty list.
        if let name::Parent::Pool(pool) = &parent
            && page.after.is_empty()
            && node.read(|state| state.pool(pool).is_none())
        {
            return Err(Refusal::PoolNotFound { pool: pool.clone() }.into());
        }

        let mask = ReadMask::new(WORKER_MESSAGE_NAME, paths.iter().map(String::as_str));
        let list = WorkerList { node, parent: &parent, selector: &selector, states: &states, mask: &mask };
        let (workers, last) = if request.worker_id.is_empty() && request.job_id.is_empty() {
            list.page(&page.rows, page.after.clone(), size).await?
        } else {
            list.page_by_ids(&page, &request.worker_id, &request.job_id, size).await?
        };
        let header = Some(self.replica.page_header(&page, request.read.as_ref()));
        Ok(v1::ListWorkersResponse { header, workers, next_page_token: self.replica.pages.next_token(&page, last) })
    }

    /// Builds the command for `RetireWorker`. A request with a session ID is treated as the worker's own agent
    /// withdrawing it, and any other as an operator action.
    fn retire_command(&self, request: &v1::RetireWorkerRequest) -> Result<Command, Violations> {
        let v1::RetireWorkerRequest { name, actor, reason, etag, .. } = request;
        let now = request.now;
        let operation = if request.session > 0 {
            Operation::Depart { session: SessionId(request.session), now }
        } else {
            Operation::Retire { now }
        };
        operator_command_from_proto(
            OperatorRequest { name, actor, reason, etag },
            restrict_to_lease(request.epoch, operation),
        )
    }

    /// Validates the source of a request and adds it to the request's command.
    fn add_source(
        &self,
        command: Result<Command, Violations>,
        source: Option<&v1::Source>,
    ) -> Result<Command, Violations> {
        let (command, mut found) = match command {
            Ok(command) => (Some(command), Violations::default()),
            Err(found) => (None, found),
        };
        let pool = source.map(|source| source.pool.as_str()).filter(|pool| !pool.is_empty());
        let source = source_from_proto(&mut found, source);
        if let (Some(Command::Operate { worker, .. }), Some(pool)) = (&command, pool) {
            found.require(pool == worker.pool.as_str(), "source.pool", "must be empty or the id of the worker's pool");
        }
        let mut command = found.finish(command)?;

        if let (Command::Operate { operation, .. }, Some(source)) = (&mut command, source) {
            let is_undo = matches!(operation, Operation::Uncordon | Operation::Resume);
            let source = if is_undo { source } else { self.extend_to_hosts(source, pool) };
            *operation = Operation::WithSource { source, operation: Box::new(operation.clone()) };
        }
        Ok(command)
    }

    /// Makes an order that selects hosts also apply to their later workers, in `pool` or else in the caller's pools.
    fn extend_to_hosts(&self, source: Source, pool: Option<&str>) -> Source {
        let extended = self.replica.node.read(|state| {
            let selection = source.selection().filter(|_| state.feature_level() >= OWN_ORDERS_LEVEL)?;
            let pools = pool.map_or_else(|| access::caller().scope(state), |pool| Scope(vec![pool.into()]));
            source_for_hosts(selection, pools)
        });
        extended.unwrap_or(source)
    }

    /// Proposes an operator action, and returns the parts of its response.
    async fn propose_operation(
        &self,
        method: &'static str,
        command: Result<Command, Violations>,
        options: Option<&v1::RequestOptions>,
        deadline: Instant,
    ) -> Result<ActionResult, Failure> {
        let proposal = build_registry_request(method, options, command)?;
        let done = self.replica.propose(proposal, deadline).await?;
        let (worker, generation, state, removed) = match done.outcome {
            Outcome::Operated { worker, generation, state } => (worker, generation, state, Vec::new()),
            Outcome::Revoked { worker, generation, state, removed } => (worker, generation, state, removed),
            other => return Err(Failure::unexpected(&other)),
        };

        // The action is committed, so report success even if this replica cannot show the updated worker.
        let mut message = None;
        if self.replica.node.wait_applied(done.revision, deadline).await.is_ok() {
            message = worker_list::get(&self.replica.node, &worker).await?.map(|(_, message)| message);
        }
        let message = message.unwrap_or_else(|| v1::Worker {
            name: name::worker_name(&worker),
            state: remuda_wire::convert::worker::worker_state_to_proto(state).into(),
            etag: generation.to_string(),
            ..Default::default()
        });

        let now = self.replica.node.read(|state| state.log_time());
        Ok(ActionResult {
            header: self.replica.header(done.revision, false),
            worker: message,
            removed: removed.iter().map(|obligation| obligation_to_proto(obligation, now)).collect(),
        })
    }
}

/// The parts of the response to an operator action.
struct ActionResult {
    header: v1::ResponseHeader,
    worker: v1::Worker,
    removed: Vec<v1::Obligation>,
}

/// Builds the command for a request that has the fields of an [`OperatorRequest`].
macro_rules! command {
    ($request:ident, $operation:expr) => {{
        let fields = OperatorRequest {
            name: &$request.name,
            actor: &$request.actor,
            reason: &$request.reason,
            etag: &$request.etag,
        };
        operator_command_from_proto(fields, $operation)
    }};
}

/// Defines the gRPC method for an operator action. The method responds with the updated worker, and with the listed
/// fields of its [`ActionResult`].
macro_rules! operation {
    ($method:ident, $name:literal, $request:ident, $response:ident { $($field:ident)? }, $command:expr) => {
        method!(WorkerService, $method, v1::$request, v1::$response, |service, request| {
            let deadline = Deadline::of(&request, Duration::ZERO);
            let request = request.into_inner();
            let build_command: fn(&WorkerService, &v1::$request) -> Result<Command, Violations> = $command;
            let command = build_command(service, &request);

            let result = service.propose_operation($name, command, request.request.as_ref(), deadline).await;
            let result = result.map_err(|failure| service.replica.status(failure))?;
            Ok(Response::new(v1::$response {
                header: Some(result.header),
                worker: Some(result.worker),
                $($field: result.$field,)?
            }))
        });
    };
}

impl v1::worker_service_server::WorkerService for WorkerService {
    calls!(WorkerService, |service, request, deadline| {
        get_worker(GetWorkerRequest) -> GetWorkerResponse = service.get(request, deadline);
        list_workers(ListWorkersRequest) -> ListWorkersResponse = service.list(request, deadline);
        get_worker_history(GetWorkerHistoryRequest) -> GetWorkerHistoryResponse =
            history::read_state_history(&service.replica, &request, deadline);
    });

    operation!(cordon_worker, "CordonWorker", CordonWorkerRequest, CordonWorkerResponse {}, |service, request| {
        service.add_source(command!(request, Operation::Cordon), request.source.as_ref())
    });

    operation!(
        uncordon_worker,
        "UncordonWorker",
        UncordonWorkerRequest,
        UncordonWorkerResponse { removed },
        |service, request| { service.add_source(command!(request, Operation::Uncordon), request.source.as_ref()) }
    );

    operation!(drain_worker, "DrainWorker", DrainWorkerRequest, DrainWorkerResponse {}, |service, request| {
        service.add_source(drain_worker_from_proto(request), request.source.as_ref())
    });

    operation!(
        set_maintenance,
        "SetMaintenance",
        SetMaintenanceRequest,
        SetMaintenanceResponse {},
        |service, request| {
            let v1::SetMaintenanceRequest { now, hold, epoch, .. } = *request;
            let operation = if hold { Operation::Hold { now } } else { Operation::Maintain { now } };
            service.add_source(command!(request, restrict_to_lease(epoch, operation)), request.source.as_ref())
        }
    );

    operation!(
        resume_worker,
        "ResumeWorker",
        ResumeWorkerRequest,
        ResumeWorkerResponse { removed },
        |service, request| { service.add_source(command!(request, Operation::Resume), request.source.as_ref()) }
    );

    operation!(retire_worker, "RetireWorker", RetireWorkerRequest, RetireWorkerResponse {}, |service, request| {
        service.add_source(service.retire_command(request), request.source.as_ref())
    });

    operation!(release_worker, "ReleaseWorker", ReleaseWorkerRequest, ReleaseWorkerResponse {}, |_, request| {
        command!(request, Operation::Release)
    });

    operation!(
        confirm_holder_stopped,
        "ConfirmHolderStopped",
        ConfirmHolderStoppedRequest,
        ConfirmHolderStoppedResponse {},
        |_, request| {
            let deadline = Some(LogTime(request.deadline_ms)).filter(|at| at.0 > 0);
            command!(request, Operation::ConfirmStopped { deadline })
        }
    );
}
