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
from remuda._token import is_private
from remuda.errors import Error
from remuda.v1 import lease_pb2
from remuda.v1.worker_pb2 import Lease as Granted

# Seconds. An agent that has not answered by then is not waited for alone.
ANSWER = 2.0
# For the return of a worker that is not used; after it, its lease runs out.
RETURN = 5.0


async def exchange_silent(
    cluster: Cluster, request: lease_pb2.AcquireWorkerRequest, until: float, held: list[tuple[Lease, Granted]]
) -> None:
    """Put other workers in the places of those whose agents do not answer, and return those.

    Fails if a lease has ended meanwhile, because an operator drains its worker, say.
    """
    began = time.monotonic()
    for place, (lease, _) in enumerate(held):
        if not _may_reach(cluster, request, lease):
            continue
        asking = asyncio.create_task(_answers(lease))
        seeking = asyncio.create_task(_another(cluster, request, until))
        tasks: set[asyncio.Task[Any]] = {asking, seeking}
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in tasks:
                task.cancel()
            # The one that seeks another worker gives it back.
            await asyncio.wait(tasks)
        if other := None if seeking.cancelled() else seeking.result():
            held[place] = other
            log.warning("the agent of %s does not answer: using %s instead", lease.worker, other[0].worker)
            await return_unused(lease, "JOB_OUTCOME_FAILURE")
        elif asking.cancelled() or not asking.result():
            # The way to the agents is at fault.
            break
    if time.monotonic() - began >= ANSWER:
        # The cluster says that a lease has ended only to those who renew it, and the next renewal may not be due for long.
        with suppress(Error):
            await asyncio.gather(*(lease.renew() for lease, _ in held))
    troubles = [lease.trouble for lease, _ in held if lease.is_over and lease.trouble]
    if troubles:
        raise troubles[0]


async def return_unused(lease: Lease, outcome: str = "JOB_OUTCOME_SUCCESS") -> None:
    """Return a worker on which nothing was run. Only clusters below feature level 4 record `outcome`."""
    if lease.is_over or _fork.is_forked_child():
        return
    with suppress(Error, asyncio.TimeoutError):
        await asyncio.wait_for(lease.give_back(outcome, None, not_started=True), RETURN)
    lease.is_over = True


def _may_reach(cluster: Cluster, request: lease_pb2.AcquireWorkerRequest, lease: Lease) -> bool:
    """Whether the agent can be expected to answer here, and another worker would do."""
    if lease.commands_disabled or not lease.execution_endpoint or "/workers/" in request.pool:
        return False
    is_here = is_private(agent_address(lease.execution_endpoint))
    return not is_here or any(is_private(endpoint) for endpoint in cluster.endpoints.all)


async def _answers(lease: Lease) -> bool:
    """Wait for the agent, and say whether it answers."""
    quiet = Output(Sink(subprocess.DEVNULL, sys.stdout))
    return await Execution(lease, (quiet, quiet), None).is_reached()


async def _another(
    cluster: Cluster, request: lease_pb2.AcquireWorkerRequest, until: float
) -> tuple[Lease, Granted] | None:
    """Take another worker after a while, if its agent answers."""
    await asyncio.sleep(ANSWER)
    one = lease_pb2.AcquireWorkerRequest()
    one.CopyFrom(request)
    one.ClearField("count")
    try:
        other = (await acquire(cluster, one, max(until - time.monotonic(), 0.0)))[0]
    except Error:
        return None
    answers = False
    try:
        with suppress(asyncio.TimeoutError):
            answers = await asyncio.wait_for(_answers(other[0]), ANSWER)
    finally:
        if not answers:
            # The way to it may be at fault.
            await return_unused(other[0])
    return other if answers else None
