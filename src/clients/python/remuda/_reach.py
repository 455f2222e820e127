"""Workers whose agents answer: where one does not, another worker is taken if there is one.

A lease is worth little to a program that runs commands, if nobody is there to start them. But a program may also reach the
worker in its own way, such as over SSH, and by default agents listen on loopback. So where none answers, the first worker is
kept.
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
from remuda._token import is_loopback
from remuda.errors import Error
from remuda.v1 import lease_pb2
from remuda.v1.worker_pb2 import Lease as GrantedLease

# Seconds. An agent that has not answered by then is not waited for alone.
AGENT_RESPONSE_TIMEOUT = 2.0
# For the return of a worker that is not used; after it, its lease runs out.
RETURN_TIMEOUT = 5.0


async def replace_unreachable_workers(
    cluster: Cluster, request: lease_pb2.AcquireWorkerRequest, deadline: float, held: list[tuple[Lease, GrantedLease]]
) -> None:
    """Put other workers in the places of those whose agents do not answer, and return those.

    Fails if a lease has ended meanwhile, because an operator drains its worker, say.
    """
    started = time.monotonic()
    for index, (lease, _) in enumerate(held):
        if not _should_probe(cluster, request, lease):
            continue
        probe = asyncio.create_task(_agent_responds(lease))
        replacement = asyncio.create_task(_acquire_replacement(cluster, request, deadline))
        tasks: set[asyncio.Task[Any]] = {probe, replacement}
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in tasks:
                task.cancel()
            # The one that seeks another worker gives it back.
            await asyncio.wait(tasks)
        if other := None if replacement.cancelled() else replacement.result():
            held[index] = other
            log.warning("the agent of %s does not answer: using %s instead", lease.worker, other[0].worker)
            await return_unused(lease, "JOB_OUTCOME_FAILURE")
        elif probe.cancelled() or not probe.result():
            # The way to the agents is at fault.
            break
    if time.monotonic() - started >= AGENT_RESPONSE_TIMEOUT:
        # The cluster says that a lease has ended only to those who renew it, and the next renewal may not be due for long.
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
        await asyncio.wait_for(lease.give_back(outcome, None, not_started=True), RETURN_TIMEOUT)
    lease.is_over = True


def _should_probe(cluster: Cluster, request: lease_pb2.AcquireWorkerRequest, lease: Lease) -> bool:
    """Whether the agent can be expected to answer here, and another worker would do."""
    if lease.commands_disabled or not lease.execution_endpoint or "/workers/" in request.pool:
        return False
    is_local = is_loopback(agent_address(lease.execution_endpoint))
    return not is_local or any(is_loopback(endpoint) for endpoint in cluster.endpoints.all)


async def _agent_responds(lease: Lease) -> bool:
    """Wait for the agent, and say whether it answers."""
    discarded = Output(Sink(subprocess.DEVNULL, sys.stdout))
    return await Execution(lease, (discarded, discarded), None).is_agent_reachable()


async def _acquire_replacement(
    cluster: Cluster, request: lease_pb2.AcquireWorkerRequest, deadline: float
) -> tuple[Lease, GrantedLease] | None:
    """Take another worker after a while, if its agent answers."""
    await asyncio.sleep(AGENT_RESPONSE_TIMEOUT)
    single_request = lease_pb2.AcquireWorkerRequest()
    single_request.CopyFrom(request)
    single_request.ClearField("count")
    try:
        other = (await acquire(cluster, single_request, max(deadline - time.monotonic(), 0.0)))[0]
    except Error:
        return None
    responds = False
    try:
        with suppress(asyncio.TimeoutError):
            responds = await asyncio.wait_for(_agent_responds(other[0]), AGENT_RESPONSE_TIMEOUT)
    finally:
        if not responds:
            # The way to it may be at fault.
            await return_unused(other[0])
    return other if responds else None
