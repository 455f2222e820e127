"""Tests returning a worker by its name and its job's id."""

import asyncio
import uuid
from datetime import timedelta

import pytest
from fake import HEADER, WORKER, Refusal, Replica

import remuda
from remuda import aio
from remuda.v1.job_pb2 import Job, ListEndedJobsRequest, ListEndedJobsResponse
from remuda.v1.lease_pb2 import Return, ReturnWorkerToPoolResponse

RETURNED = ReturnWorkerToPoolResponse(header=HEADER, return_name=f"{WORKER}/returns/8", epoch=7)


def test_only_the_named_job_is_returned(cluster):
    client = cluster.client
    job = uuid.uuid4().hex

    async def return_from_another_client(name):
        async with aio.connect() as other:
            return await other.return_worker_to_pool(name, job, exit_code=-9, wait=timedelta(minutes=1))

    first = client.lease(job=job, wait=60, ttl=3600)
    with pytest.raises(remuda.Error, match="JOB_NOT_FOUND"):
        client.return_worker_to_pool(first.name, "another-job")
    returned = asyncio.run(return_from_another_client(first.name))
    assert (returned.epoch, returned.ret.result) == (first.epoch, Return.RESULT_ACCEPTED)
    (ended,) = client.call(ListEndedJobsRequest(parent=first.name, job_id=job), ListEndedJobsResponse).jobs
    assert (ended.state, ended.exit_code) == (Job.STATE_FAILED, 137)
    assert client.return_worker_to_pool(first.name, job).already_returned

    with client.lease(first.name, job=job, wait=60) as second:
        assert client.return_worker_to_pool(first.name, job, epoch=first.epoch).return_name == returned.return_name
        second.check()
        second.run(["true"], check=True)
        assert client.return_worker_to_pool(second.name, job).epoch == second.epoch


@pytest.mark.parametrize("given", [None, 3])
def test_no_attempt_has_an_epoch_that_the_caller_does_not_know(given):
    replica = Replica(ReturnWorkerToPool=[Refusal("UNAVAILABLE"), RETURNED])
    with replica, remuda.connect(replica.endpoint) as client:
        client.return_worker_to_pool("ci/w-1", "build", epoch=given)
    requests = replica.requests["ReturnWorkerToPool"]
    assert {(each.worker, each.epoch, each.work_stopped) for each in requests} == {(WORKER, given or 0, False)}


def test_the_holder_sends_its_epoch_and_confirms_the_end_of_its_work():
    replica = Replica(ReturnWorkerToPool=[RETURNED])
    with replica, remuda.connect(replica.endpoint) as client:
        worker = client.lease("ci")
        client.return_worker_to_pool(worker.name, worker.job)
    (request,) = replica.requests["ReturnWorkerToPool"]
    assert (request.epoch, request.work_stopped) == (worker.epoch, True)


@pytest.mark.parametrize("first_response", [Refusal("UNAVAILABLE"), RETURNED])
def test_error_after_a_possible_return_has_an_unknown_outcome(first_response):
    expired = Refusal("UNAUTHENTICATED", "TOKEN_EXPIRED")
    with Replica(ReturnWorkerToPool=[first_response, expired], GetReturn=[expired]) as replica:
        with remuda.connect(replica.endpoint) as client, pytest.raises(remuda.Error, match="effect unknown"):
            client.return_worker_to_pool(WORKER, "build", epoch=7, wait=60)


def test_returning_an_own_lease_does_not_fail_its_block():
    replica = Replica(ReturnWorkerToPool=[RETURNED], ReturnWorker=[Refusal("FAILED_PRECONDITION", "STALE_LEASE")])
    with replica, remuda.connect(replica.endpoint) as client, client.lease("ci") as worker:
        client.return_worker_to_pool(worker.name, worker.job, epoch=worker.epoch)
        with pytest.raises(remuda.LeaseLost):
            worker.check()
    assert worker.returned == RETURNED.return_name


@pytest.mark.parametrize("argument", [{"worker": "w-1"}, {"outcome": "fine"}, {"wait": "5m"}, {"epoch": -1}])
def test_invalid_argument_sends_nothing(argument):
    with Replica() as replica, remuda.connect(replica.endpoint) as client:
        with pytest.raises((remuda.Error, TypeError, ValueError)):
            client.return_worker_to_pool(**{"worker": WORKER, "job": "build", **argument})
    assert not replica.requests


@pytest.mark.parametrize("status", [3221225477, -1073741819, 256])
def test_a_windows_status_is_a_failure(cluster, status: int) -> None:
    client = cluster.client
    job = uuid.uuid4().hex
    with client.lease(job=job, wait=60) as worker:
        client.return_worker_to_pool(worker.name, job, exit_code=status, wait=60)

    (ended,) = client.call(ListEndedJobsRequest(parent=worker.name, job_id=job), ListEndedJobsResponse).jobs
    assert (ended.state, ended.HasField("exit_code")) == (Job.STATE_FAILED, False)
