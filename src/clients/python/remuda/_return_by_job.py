"""Returns a worker by its name and its job's id, without the secret of its lease.

The lease's epoch is looked up once, before the first attempt. A retry therefore cannot end a later lease of the worker,
even if that lease has the same job id.
"""

from grpc import StatusCode

from remuda._cluster import Cluster
from remuda._lease import RETURN_OPTIONS
from remuda.errors import Error
from remuda.v1.job_pb2 import ListEndedJobsRequest, ListEndedJobsResponse
from remuda.v1.lease_pb2 import GetLeaseRequest, GetLeaseResponse, ReturnWorkerToPoolRequest, ReturnWorkerToPoolResponse


async def return_by_job(cluster: Cluster, request: ReturnWorkerToPoolRequest) -> ReturnWorkerToPoolResponse:
    """Fill in the request's epoch if it has none, and send it."""
    request.epoch = request.epoch or await _find_epoch(cluster, request.worker, request.job_id)
    return (await cluster.call(request, ReturnWorkerToPoolResponse, RETURN_OPTIONS)).response


async def _find_epoch(cluster: Cluster, worker: str, job: str) -> int:
    """Return the epoch of the worker's latest job with this id, or 0 if none is found."""
    try:
        lease = (await cluster.call(GetLeaseRequest(worker=worker), GetLeaseResponse, RETURN_OPTIONS)).response.lease
    except Error as exc:
        if exc.code is not StatusCode.NOT_FOUND:
            raise
    else:
        if lease.job_id == job:
            return lease.epoch

    request = ListEndedJobsRequest(parent=worker, job_id=job, page_size=1)
    ended = (await cluster.call(request, ListEndedJobsResponse, RETURN_OPTIONS)).response.jobs
    return ended[0].epoch if ended else 0
