"""Replaces newly leased workers whose agents do not respond.

A worker with an unreachable agent cannot run commands. However, a program may reach the worker by other means, such as
SSH, and agents listen on loopback by default. The original worker is therefore kept unless another one's agent does
respond.
"""

import asyncio
import subprocess
import sys
import time
from contextlib import suppress
from typing import Any

from remuda import _fork
from remuda._acquire import acquire
from remuda._cluster import Cluster
from remuda._connections import agent_address
from remuda._execution import Execution
from remuda._lease import Lease, log
from remuda._output import Output, Sink
from remuda._timeouts import wait_for
from remuda._token import is_loopback
from remuda.errors import Error
from remuda.v1 import lease_pb2
from remuda.v1.worker_pb2 import Lease as GrantedLease

# The seconds to wait for an agent before also looking for a replacement worker.
AGENT_RESPONSE_TIMEOUT = 2.0
# The timeout in seconds for returning an unused worker. If the return fails, the lease expires.
RETURN_TIMEOUT = 5.0


async def replace_unreachable_workers(
    cluster: Cluster, request: lease_pb2.AcquireWorkerRequest, deadline: float, held: list[tuple[Lease, GrantedLease]]
) -> None:
    """Replace the entries of `held` whose agents do not respond, and return their workers to the pool.

    Raise an error if a lease has ended meanwhile, for example because an operator has drained its worker.
    """
    started = time.monotonic()
    for index, (lease, _) in enumerate(held):
        if not _should_probe(cluster, request, lease):
            continue
        probe = asyncio.create_task(_agent_responds(lease))
        replacement = asyncio.create_task(_acquire_replacement(cluster, request, deadline, lease.execution_endpoint))
        tasks: set[asyncio.Task[Any]] = {probe, replacement}
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in tasks:
                task.cancel()
            # A cancelled search returns any worker that it has leased.
            await asyncio.wait(tasks)
        if other := None if replacement.cancelled() else replacement.result():
            held[index] = other
            log.warning("the agent of %s does not answer: using %s instead", lease.worker, other[0].worker)
            await return_unused(lease, "JOB_OUTCOME_FAILURE")
        elif probe.cancelled() or not probe.result():
            # No working replacement was found, and the network may be at fault, so do not probe the remaining workers.
            break
    if time.monotonic() - started >= AGENT_RESPONSE_TIMEOUT:
        # Only a renewal reveals that a lease has ended, and the next regular one may be a long time away.
        with suppress(Error):
            await asyncio.gather(*(lease.renew() for lease, _ in held))
    errors = [lease.error for lease, _ in held if lease.is_over and lease.error]
    if errors:
        raise errors[0]


async def return_unused(lease: Lease, outcome: str = "JOB_OUTCOME_SUCCESS") -> None:
    """Return a worker on which nothing was run. Only clusters below feature level 4 record `outcome`."""
    if lease.is_over or _fork.is_forked_child():
        return
    with suppress(Error, asyncio.TimeoutError):
        await wait_for(lease.give_back(outcome, None, not_started=True), RETURN_TIMEOUT)
    lease.is_over = True


def _should_probe(cluster: Cluster, request: lease_pb2.AcquireWorkerRequest, lease: Lease) -> bool:
    """Return whether the agent should be reachable from this machine, and the request allows a different worker."""
    if lease.commands_disabled or not lease.execution_endpoint or "/workers/" in request.pool:
        return False
    is_local = is_loopback(agent_address(lease.execution_endpoint))
    return not is_local or any(is_loopback(endpoint) for endpoint in cluster.endpoints.all)


async def _agent_responds(lease: Lease) -> bool:
    """Return whether the lease's agent responds before the retries run out."""
    discarded = Output(Sink(subprocess.DEVNULL, sys.stdout))
    return await Execution(lease, (discarded, discarded), None).is_agent_reachable()


async def _acquire_replacement(
    cluster: Cluster, request: lease_pb2.AcquireWorkerRequest, deadline: float, endpoint: str
) -> tuple[Lease, GrantedLease] | None:
    """After a delay, lease another worker. Return None if there is none, or if its agent does not respond either."""
    await asyncio.sleep(AGENT_RESPONSE_TIMEOUT)
    single_request = lease_pb2.AcquireWorkerRequest()
    single_request.CopyFrom(request)
    single_request.ClearField("count")
    try:
        other = (await acquire(cluster, single_request, max(deadline - time.monotonic(), 0.0)))[0]
        host = other[1].worker_labels.get("host")
        if host and other[1].execution_endpoint == endpoint and not is_loopback(agent_address(endpoint)):
            # Another worker of the same agent would be just as slow.
            await return_unused(other[0])
            single_request.selector = ",".join(filter(None, [request.selector.strip(), f"host!={host}"]))
            other = (await acquire(cluster, single_request, 0.0))[0]
    except Error:
        return None
    responds = False
    try:
        with suppress(asyncio.TimeoutError):
            responds = await wait_for(_agent_responds(other[0]), AGENT_RESPONSE_TIMEOUT)
    finally:
        if not responds:
            # The network may be at fault, so do not report a failure of this worker.
            await return_unused(other[0])
    return other if responds else None
