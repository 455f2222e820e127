"""Acquires workers, either immediately or by waiting in the pool's queue.

A waiting acquire keeps its request id when it is resent to another replica, so it keeps its place in the queue. A lease
that the cluster reports as unclaimed must be renewed at once. An acquire that is abandoned is cancelled, so that it does not
take a worker.
"""

import asyncio
import hashlib
import logging
import os
import time
from contextlib import suppress

from grpc import StatusCode

from remuda import _fork
from remuda._cluster import MISTIMED_REASONS, CallOptions, Cluster
from remuda._lease import Lease
from remuda._requests import Ticket, boot_time
from remuda._timeouts import finish_cleanup, wait_for
from remuda.errors import Error, NoAvailableWorker
from remuda.v1 import lease_pb2
from remuda.v1.worker_pb2 import Lease as GrantedLease

log = logging.getLogger("remuda")

# The timeouts for cancelling an acquire. The shorter ones apply during cleanup, such as after Ctrl-C. If the cancellation
# does not arrive, the cluster drops the waiter after 10 seconds.
CANCEL_OPTIONS = CallOptions(10.0, 2.5)
QUICK_CANCEL_OPTIONS = CallOptions(2.0, 1.0)
# The seconds to wait before retrying a full queue, unless the cluster suggests a delay.
QUEUE_FULL_RETRY_DELAY = 0.5


class _Requeue(Exception):
    """The request ended before its wait was over. The caller should queue again with a new id after `pause` seconds."""

    def __init__(self, pause: float = 0.0, queue_full: Error | None = None) -> None:
        super().__init__(pause)
        self.pause = pause
        self.queue_full = queue_full


async def acquire(
    cluster: Cluster, request: lease_pb2.AcquireWorkerRequest, wait: float
) -> list[tuple[Lease, GrantedLease]]:
    """Lease all requested workers or none, and start renewing them. Return each lease with the cluster's record of it."""
    deadline = time.monotonic() + wait
    is_first_id = True
    queue_full: Error | None = None

    while True:
        remaining = max(deadline - time.monotonic(), 0.0)
        with await cluster.ticket(waits=remaining > 0) as ticket:
            try:
                return await _acquire_once(cluster, ticket, request, remaining)
            except _Requeue as requeue:
                if requeue.queue_full and not queue_full:
                    log.warning("%s; trying again", requeue.queue_full.message)
                queue_full = requeue.queue_full

                remaining = deadline - time.monotonic()
                if remaining <= 0:
                    raise queue_full or _no_worker_error(request) from None
                await asyncio.sleep(min(requeue.pause, remaining))
            except Error as exc:
                # The last attempt does not wait, so its error would hide that the request never entered the queue.
                if queue_full and not remaining and exc.reason == "NO_AVAILABLE_WORKER":
                    raise queue_full from None
                if not (is_first_id and exc.reason in MISTIMED_REASONS and exc.outcome == "absent"):
                    raise
                is_first_id = False


def _no_worker_error(request: lease_pb2.AcquireWorkerRequest) -> Error:
    message = f"no worker of {request.pool} became free in time"
    return NoAvailableWorker("NO_AVAILABLE_WORKER", message, StatusCode.RESOURCE_EXHAUSTED)


async def _acquire_once(
    cluster: Cluster, ticket: Ticket, request: lease_pb2.AcquireWorkerRequest, wait: float
) -> list[tuple[Lease, GrantedLease]]:
    """Acquire the workers under one request id. Raise `_Requeue` if the caller should try again with a new id."""
    deadline = time.monotonic() + wait
    secret = os.urandom(32)
    request.secret_sha256 = hashlib.sha256(secret).digest()
    request.ClearField("wait")
    if wait:
        request.wait.FromNanoseconds(int(wait * 1e9))
    options = CallOptions.for_wait(max(wait, 5.0)) if wait else CallOptions()
    leases: list[Lease] = []
    is_settled = False
    sent_at = boot_time()
    try:
        try:
            response = await cluster.write_with_ticket(ticket, request, lease_pb2.AcquireWorkerResponse, options)
        except Error as exc:
            failure = await _resolve_failure(cluster, ticket, request, exc)
            is_settled = True
            raise failure from None
        granted = list(response.leases) or [response.lease]
        leases = [Lease(cluster, grant, secret) for grant in granted]
        unconfirmed = [lease for lease, grant in zip(leases, granted, strict=True) if not lease.trust(grant, sent_at)]
        min_timeout = max(deadline - time.monotonic(), CallOptions().total)
        await asyncio.gather(*(lease.renew(min_timeout) for lease in unconfirmed))
        is_settled = True
    finally:
        if not is_settled and not _fork.is_forked_child():
            await finish_cleanup(_abandon(cluster, ticket, leases))

    errors = [lease.error for lease in leases if lease.is_over and lease.error]
    if errors:
        # The claim came too late and the cluster took a worker back, so return the others too.
        await finish_cleanup(_return_all(leases))
        raise _Requeue if wait else errors[0]
    for lease in leases:
        lease.start_renewing()
    return list(zip(leases, granted, strict=True))


async def _abandon(cluster: Cluster, ticket: Ticket, leases: list[Lease]) -> None:
    """Cancel an acquire, and return the workers whose leases a renewal has already claimed."""
    with suppress(Error, asyncio.TimeoutError):
        if await _cancel(cluster, ticket, QUICK_CANCEL_OPTIONS) == "HELD":
            await wait_for(_return_all(leases), QUICK_CANCEL_OPTIONS.total)


async def _return_all(leases: list[Lease]) -> None:
    """Return the unused workers that are still held. If a return fails, that lease expires."""
    returns = (lease.give_back("JOB_OUTCOME_SUCCESS", None, not_started=True) for lease in leases if not lease.is_over)
    await asyncio.gather(*returns, return_exceptions=True)


async def _resolve_failure(
    cluster: Cluster, ticket: Ticket, request: lease_pb2.AcquireWorkerRequest, exc: Error
) -> Exception:
    """Return the exception to raise for a failed acquire. If it may have taken effect, cancel it first."""
    waits = request.HasField("wait")
    if exc.outcome == "unknown":
        try:
            met = await _cancel(cluster, ticket, CANCEL_OPTIONS)
        except Error:
            return exc
        if met == "HELD":
            # The lease was granted immediately, but the response was lost. Nothing renews it, so it will expire.
            return exc
        exc.outcome = "absent"
        # If the request was still queued at its deadline, report that no worker was free rather than a replica's failure.
        was_still_queued = met == "WAITER" and exc.is_passing
        if waits and (was_still_queued or exc.code in (StatusCode.DEADLINE_EXCEEDED, StatusCode.CANCELLED)):
            return _no_worker_error(request)
    if exc.reason == "WAITER_DROPPED" or (waits and exc.reason == "REQUEST_TOO_OLD"):
        return _Requeue()
    if waits and exc.reason == "QUEUE_FULL":
        return _Requeue(exc.retry_after or QUEUE_FULL_RETRY_DELAY, exc)
    return _with_explanation(_no_worker_error(request) if exc.reason == "WAITER_EXPIRED" else exc, exc)


def _with_explanation(error: Error, refusal: Error) -> Error:
    """Add the cluster's explanation of why no worker was free to an error, if `refusal` has one."""
    why = refusal.facts.get("why")
    if not why:
        return error
    message = f"{error.message}: {why}"
    return NoAvailableWorker(error.reason, message, error.code, facts=refusal.facts, retry_after=error.retry_after)


async def _cancel(cluster: Cluster, ticket: Ticket, options: CallOptions) -> str:
    """Cancel an acquire unless its lease is already held. Return the state that it was in, such as `WAITER` or `HELD`."""
    request = lease_pb2.CancelAcquireRequest(
        acquire_request_id=ticket.request_id, acquire_not_after_ms=ticket.not_after_ms
    )
    return (await cluster.write(request, lease_pb2.CancelAcquireResponse, options)).met
