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
from remuda._timeouts import finish_cleanup, wait_for
from remuda._token import is_loopback
from remuda.errors import Error, NoAvailableWorker
from remuda.v1 import lease_pb2, worker_pb2
from remuda.v1.worker_pb2 import Lease as GrantedLease

# The seconds to wait for an agent before also looking for a replacement worker.
AGENT_RESPONSE_TIMEOUT = 2.0
# The same timeout for an agent that calls back. The first connection needs two callbacks, of up to 8 seconds each.
CALLBACK_RESPONSE_TIMEOUT = 20.0
# The maximum number of replacements to try for one worker. If they all fail, the network is at fault.
MAX_WORKER_REPLACEMENTS = 5
# The seconds to wait for one specific replacement before checking whether another has become free.
NAMED_WORKER_WAIT = 5.0
# The maximum number of workers that are listed to find a replacement, which is one full page.
MAX_LISTED_WORKERS = 1_000
# The timeout in seconds for returning an unused worker. If the return fails, the lease expires.
RETURN_TIMEOUT = 5.0


async def replace_unreachable_workers(
    cluster: Cluster, request: lease_pb2.AcquireWorkerRequest, deadline: float, held: list[tuple[Lease, GrantedLease]]
) -> None:
    """Replace the entries of `held` whose agents do not respond, and return their workers to the pool.

    Raise an error if a lease has ended meanwhile, for example because an operator has drained its worker.
    """
    started = time.monotonic()
    for index, (lease, granted) in enumerate(held):
        if not _should_probe(cluster, request, granted):
            continue
        probe = asyncio.create_task(_agent_responds(lease))
        replacement = asyncio.create_task(_acquire_replacement(cluster, request, deadline, granted))
        tasks: set[asyncio.Task[Any]] = {probe, replacement}
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            has_failed = probe.done() and not probe.result()
            # A job with several workers could be waiting for one that it holds itself.
            if has_failed and len(held) == 1 and await _should_keep_searching(cluster, request, [granted]):
                await asyncio.wait({replacement})
        finally:
            for task in tasks:
                task.cancel()
            # A cancelled search returns any worker that it has leased.
            await asyncio.wait(tasks)
        if other := None if replacement.cancelled() else replacement.result():
            held[index] = other
            log.warning("the agent of %s does not answer: using %s instead", lease.worker, other[0].worker)
            await return_unused(lease, is_unreachable=True)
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


async def move_after_failed_pull(
    cluster: Cluster, request: lease_pb2.AcquireWorkerRequest, wait: float, lease: Lease, failed: list[GrantedLease]
) -> tuple[Lease, GrantedLease] | None:
    """Replace `lease`, the last of `failed`, with one on another host. Return None if there is none within `wait`."""
    hosts = [host for each in failed if (host := each.worker_labels.get("host"))]
    can_move = len(failed) <= MAX_WORKER_REPLACEMENTS and "/workers/" not in request.pool
    if not can_move or not (elsewhere := await _select_other_hosts(cluster, request, failed, hosts)):
        return None

    log.warning("%s cannot pull the image: moving the job to another host", lease.worker)
    single_request = _replacing(request, failed[-1])
    single_request.pool, single_request.selector = elsewhere
    # Two jobs that kept their workers could wait for each other's, but a unique job id passes only from a live lease.
    if not failed[-1].unique_job_id:
        await return_unused(lease)
    with suppress(Error):
        return (await acquire(cluster, single_request, wait))[0]
    return None


def _replacing(request: lease_pb2.AcquireWorkerRequest, held: GrantedLease) -> lease_pb2.AcquireWorkerRequest:
    """Return the request for one worker that replaces the lease `held`."""
    single_request = lease_pb2.AcquireWorkerRequest()
    single_request.CopyFrom(request)
    single_request.ClearField("count")
    if held.unique_job_id:
        # The pool accepts the job's id a second time only if the request names the lease that it replaces.
        single_request.job_labels["replaces-lease"] = str(held.epoch)
    return single_request


async def return_unused(lease: Lease, *, is_unreachable: bool = False) -> None:
    """Return a worker on which nothing was run. With `is_unreachable`, the pool counts a job that failed to start."""
    if lease.is_over or _fork.is_forked_child():
        return
    try:
        with suppress(Error, asyncio.TimeoutError):
            returning = lease.give_back("JOB_OUTCOME_SUCCESS", None, not_started=True, agent_unreachable=is_unreachable)
            await finish_cleanup(wait_for(returning, RETURN_TIMEOUT))
    finally:
        lease.is_over = True


def _should_probe(cluster: Cluster, request: lease_pb2.AcquireWorkerRequest, lease: GrantedLease) -> bool:
    """Return whether the agent should be reachable from this machine, and the request allows a different worker."""
    if lease.commands_disabled or not lease.execution_endpoint or "/workers/" in request.pool:
        return False
    return _is_remote(lease) or any(is_loopback(endpoint) for endpoint in cluster.endpoints.all)


def _is_remote(lease: GrantedLease) -> bool:
    """Return whether the lease's agent serves other machines than its own."""
    endpoint = lease.execution_endpoint
    return bool(endpoint) and (lease.agent_calls_back or not is_loopback(agent_address(endpoint)))


def _response_timeout(lease: GrantedLease) -> float:
    return CALLBACK_RESPONSE_TIMEOUT if lease.agent_calls_back else AGENT_RESPONSE_TIMEOUT


async def _agent_responds(lease: Lease) -> bool:
    """Return whether the lease's agent responds before the retries run out."""
    discarded = Output(Sink(subprocess.DEVNULL, sys.stdout))
    return await Execution(lease, (discarded, discarded), None).is_agent_reachable()


async def _acquire_replacement(
    cluster: Cluster, request: lease_pb2.AcquireWorkerRequest, deadline: float, first: GrantedLease
) -> tuple[Lease, GrantedLease] | None:
    """After a delay, lease another worker whose agent responds. Return None if there is none."""
    await asyncio.sleep(_response_timeout(first))
    single_request = _replacing(request, first)
    failed = [first]

    while True:
        # Even if there is no other host now, one may join.
        elsewhere = await _select_other_hosts(cluster, request, failed)
        single_request.pool, single_request.selector = elsewhere or (request.pool, request.selector)
        wait = max(deadline - time.monotonic(), 0.0)
        may_choose_again = single_request.pool != request.pool and wait > NAMED_WORKER_WAIT
        try:
            [(lease, granted)] = await acquire(cluster, single_request, NAMED_WORKER_WAIT if may_choose_again else wait)
        except Error as exc:
            if may_choose_again and isinstance(exc, NoAvailableWorker):
                continue
            return None

        responds = False
        try:
            if _is_remote(granted) and any(each.execution_endpoint == granted.execution_endpoint for each in failed):
                return None
            with suppress(asyncio.TimeoutError):
                responds = await wait_for(_agent_responds(lease), _response_timeout(granted))
        finally:
            if not responds:
                # The network may be at fault, so do not report a failure of this worker.
                await return_unused(lease)
        if responds:
            return lease, granted

        failed.append(granted)
        if not await _should_keep_searching(cluster, request, failed):
            return None


async def _should_keep_searching(
    cluster: Cluster, request: lease_pb2.AcquireWorkerRequest, failed: list[GrantedLease]
) -> bool:
    """Return whether to try yet another host.

    A missing callback is the host's fault, whereas a firewall may keep this client away from all other kinds of agents.
    """
    if len(failed) > MAX_WORKER_REPLACEMENTS or not failed[-1].agent_calls_back:
        return False
    return await _select_other_hosts(cluster, request, failed) is not None


async def _select_other_hosts(
    cluster: Cluster,
    request: lease_pb2.AcquireWorkerRequest,
    failed: list[GrantedLease],
    hosts: list[str] | None = None,
) -> tuple[str, str] | None:
    """Return a `pool` and a `selector` that exclude the agents of `failed`, or None if no worker is known to match.

    A selector cannot distinguish hosts that share a name, so `pool` names one specific worker of such a host.
    `hosts` has the names to exclude, which by default are those of the remote agents.
    """
    hosts = hosts or [host for lease in failed if _is_remote(lease) and (host := lease.worker_labels.get("host"))]
    if not hosts:
        return None

    def selector(operator: str) -> str:
        return ",".join(filter(None, [request.selector.strip(), f"host {operator} ({','.join(hosts)})"]))

    excluded = {"", *(lease.execution_endpoint for lease in failed)}
    same_name = await _workers_in_service(cluster, request.pool, selector("in"), MAX_LISTED_WORKERS)
    usable = [each for each in same_name if each.execution_endpoint not in excluded and not each.HasField("cordon")]
    free = [each for each in usable if each.state == worker_pb2.Worker.STATE_AVAILABLE]

    if not free and await _workers_in_service(cluster, request.pool, selector("notin"), 1):
        return request.pool, selector("notin")
    return ((free or usable)[0].name, request.selector) if usable else None


async def _workers_in_service(cluster: Cluster, pool: str, selector: str, limit: int) -> list[worker_pb2.Worker]:
    """List up to `limit` matching workers that are in service. The list is empty if the call fails."""
    states = ["STATE_AVAILABLE", "STATE_BUSY", "STATE_CLEANING"]
    listing = worker_pb2.ListWorkersRequest(parent=pool, selector=selector, states=states, page_size=limit)
    with suppress(Error):
        return list((await cluster.call(listing, worker_pb2.ListWorkersResponse)).response.workers)
    return []
