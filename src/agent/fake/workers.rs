//! The fake registry's `WorkerService`. Agents use it only to retire their workers.

use remuda_wire::v1;
use remuda_wire::v1::worker_service_server::WorkerService;
use tonic::{Request, Response, Status};

use super::registry::{RpcResult, Service, header};

#[tonic::async_trait]
impl WorkerService for Service {
    async fn retire_worker(&self, request: Request<v1::RetireWorkerRequest>) -> RpcResult<v1::RetireWorkerResponse> {
        let revision = self.registry.change(|memory| {
            memory.retire(&request.into_inner().name);
            memory.revision
        });
        Ok(Response::new(v1::RetireWorkerResponse { header: header(revision), worker: None }))
    }

    async fn get_worker(&self, _: Request<v1::GetWorkerRequest>) -> RpcResult<v1::GetWorkerResponse> {
        Err(Status::unimplemented("agents do not call it"))
    }
    async fn list_workers(&self, _: Request<v1::ListWorkersRequest>) -> RpcResult<v1::ListWorkersResponse> {
        Err(Status::unimplemented("agents do not call it"))
    }
    async fn get_worker_history(
        &self,
        _: Request<v1::GetWorkerHistoryRequest>,
    ) -> RpcResult<v1::GetWorkerHistoryResponse> {
        Err(Status::unimplemented("agents do not call it"))
    }
    async fn cordon_worker(&self, _: Request<v1::CordonWorkerRequest>) -> RpcResult<v1::CordonWorkerResponse> {
        Err(Status::unimplemented("agents do not call it"))
    }
    async fn uncordon_worker(&self, _: Request<v1::UncordonWorkerRequest>) -> RpcResult<v1::UncordonWorkerResponse> {
        Err(Status::unimplemented("agents do not call it"))
    }
    async fn drain_worker(&self, _: Request<v1::DrainWorkerRequest>) -> RpcResult<v1::DrainWorkerResponse> {
        Err(Status::unimplemented("agents do not call it"))
    }
    async fn set_maintenance(&self, _: Request<v1::SetMaintenanceRequest>) -> RpcResult<v1::SetMaintenanceResponse> {
        Err(Status::unimplemented("agents do not call it"))
    }
    async fn resume_worker(&self, _: Request<v1::ResumeWorkerRequest>) -> RpcResult<v1::ResumeWorkerResponse> {
        Err(Status::unimplemented("agents do not call it"))
    }
    async fn confirm_holder_stopped(
        &self,
        _: Request<v1::ConfirmHolderStoppedRequest>,
    ) -> RpcResult<v1::ConfirmHolderStoppedResponse> {
        Err(Status::unimplemented("agents do not call it"))
    }
    async fn release_worker(&self, _: Request<v1::ReleaseWorkerRequest>) -> RpcResult<v1::ReleaseWorkerResponse> {
        Err(Status::unimplemented("agents do not call it"))
    }
}
