"""Taking a worker: at once, or by waiting in the pool's queue through whatever happens to replicas meanwhile.

A waiting acquire is one request under one id, which is sent again to whichever replica answers. What a waiter was granted must
be claimed by a renewal. An acquire that is given up is cancelled, so that it takes no worker.
"""

import asyncio
import hashlib
import os
import time
from contextlib import suppress

from grpc import StatusCode

from remuda import _fork
from remuda._cluster import Cluster, Patience
from remuda._lease import Lease
from remuda._requests import Ticket
from remuda.errors import Error, NoAvailableWorker
from remuda.v1 import lease_pb2
from remuda.v1.worker_pb2 import Lease as Granted

# The cancel that follows an acquire which was given up; one whose caller does not wait any more is shorter. Where it does not
# arrive, the cluster drops the waiter after 10 s.
CANCEL = Patience(10.0, 2.5)
CANCEL_SOON = Patience(2.0, 1.0)
# Seconds between two tries at a full queue, unless the cluster asks for another pause.
QUEUE_FULL = 0.5


class _Again(Exception):
    """The request has ended, and the wait has not: queue again under a new id after a pause."""

    def __init__(self, pause: float = 0.0) -> None:
        super().__init__(pause)
        self.pause = pause


async def acquire(
    cluster: Cluster, request: lease_pb2.AcquireWorkerRequest, wait: float
) -> list[tuple[Lease, Granted]]:
    """Lease the workers that are wanted, all or none, and renew the leases. Each comes with what the cluster said of it."""
    until = time.monotonic() + wait
    is_new = True
    while True:
        left = max(until - time.monotonic(), 0.0)
        with await cluster.ticket(waits=left > 0) as ticket:
            try:
                return await _acquire_once(cluster, ticket, request, left)
            except _Again as again:
                left = until - time.monotonic()
                if left <= 0:
                    raise _none_free(request) from None
                await asyncio.sleep(min(again.pause, left))
            except Error as failed:
                if not (failed.was_too_old and is_new):
                    raise
                is_new = False


def _none_free(request: lease_pb2.AcquireWorkerRequest) -> Error:
    words = f"no worker of {request.pool} became free in time"
    return NoAvailableWorker("NO_AVAILABLE_WORKER", words, StatusCode.RESOURCE_EXHAUSTED)


async def _acquire_once(
    cluster: Cluster, ticket: Ticket, request: lease_pb2.AcquireWorkerRequest, wait: float
) -> list[tuple[Lease, Granted]]:
    """Go with one request id from its first message to its end."""
    secret = os.urandom(32)
    request.secret_sha256 = hashlib.sha256(secret).digest()
    request.ClearField("wait")
    if wait:
        request.wait.FromNanoseconds(int(wait * 1e9))
    patience = Patience.waiting(max(wait, 5.0)) if wait else Patience()
    is_settled = False
    try:
        try:
            answer = await cluster.write_under(ticket, request, lease_pb2.AcquireWorkerResponse, patience)
        except Error as failed:
            is_settled = True
            raise await _follow(cluster, ticket, request, failed) from None
        granted = list(answer.leases) or [answer.lease]
        if len(granted) < request.count:
            words = "the replicas run an earlier release, which leases one worker at a time"
            raise Error("UPGRADE_UNFINISHED", words, StatusCode.FAILED_PRECONDITION)
        leases = [Lease(cluster, each, secret) for each in granted]
        # It claims what a waiter was granted, and says for how long the lease is held at least.
        await asyncio.gather(*(lease.renew() for lease in leases))
        is_settled = True
    finally:
        if not is_settled and not _fork.is_forked_child():
            with suppress(Error):
                await _cancel(cluster, ticket, CANCEL_SOON)
    troubles = [lease.trouble for lease in leases if lease.is_over and lease.trouble]
    if troubles:
        # The claim came too late, and the cluster took a worker back: all or none.
        with suppress(Error):
            await asyncio.gather(
                *(
                    lease.give_back("JOB_OUTCOME_SUCCESS", None, not_started=True)
                    for lease in leases
                    if not lease.is_over
                )
            )
        raise _Again if wait else troubles[0]
    for lease in leases:
        lease.keep()
    return list(zip(leases, granted, strict=True))


async def _follow(
    cluster: Cluster, ticket: Ticket, request: lease_pb2.AcquireWorkerRequest, failed: Error
) -> Exception:
    """Say what follows an acquire that brought no lease. One that may have had an effect is cancelled, so that it has none."""
    waits = request.HasField("wait")
    if failed.outcome == "unknown":
        try:
            met = await _cancel(cluster, ticket, CANCEL)
        except Error:
            return failed
        if met == "HELD":
            # Granted at once, and the answer was lost: a lease that is not renewed, and runs out.
            return failed
        failed.outcome = "absent"
        # It stood in the queue until its time was over: that a replica died just before that is no reason.
        is_vain = met == "WAITER" and failed.is_passing
        if waits and (is_vain or failed.code in (StatusCode.DEADLINE_EXCEEDED, StatusCode.CANCELLED)):
            return _none_free(request)
    if failed.reason == "WAITER_DROPPED" or (waits and failed.reason == "REQUEST_TOO_OLD"):
        return _Again()
    if waits and failed.reason == "QUEUE_FULL":
        return _Again(failed.retry_after or QUEUE_FULL)
    return _none_free(request) if failed.reason == "WAITER_EXPIRED" else failed


async def _cancel(cluster: Cluster, ticket: Ticket, patience: Patience) -> str:
    """Make sure that an acquire has no effect from now on, unless its lease is held already. Gives what it met."""
    request = lease_pb2.CancelAcquireRequest(
        acquire_request_id=ticket.request_id, acquire_not_after_ms=ticket.not_after_ms
    )
    return (await cluster.write(request, lease_pb2.CancelAcquireResponse, patience)).met
