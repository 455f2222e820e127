"""Chooses the fresh root of a lease: a container image, no network, or both.

Names are normalized as in `src/wire/image.rs`, so that all clients give jobs with the same image the same label. The
worker's agent validates them. A registry login is only sent to an agent over TLS or the loopback interface.
"""

import asyncio
import hashlib
import subprocess
import sys

from grpc import StatusCode

from remuda._cluster import Cluster
from remuda._execution import Execution
from remuda._lease import Lease, log
from remuda._logins import DOCKER_HUB, find_login, normalize_registry
from remuda._output import Output, Sink
from remuda._reach import move_after_failed_pull, return_unused
from remuda.agent.v1.execution_pb2 import PrepareRootRequest, RegistryLogin
from remuda.errors import Error, invalid
from remuda.v1.lease_pb2 import AcquireWorkerRequest
from remuda.v1.worker_pb2 import Lease as GrantedLease

RegistryAuth = bool | tuple[str, str]

# The job label by which the cluster prefers workers that recently ran the same image.
IMAGE_LABEL = "image"
# The length of the readable part of that label, which leaves room for a hash in the 63 bytes of a label value.
LABEL_TEXT_LENGTH = 56


def _split(image: str) -> tuple[str, str, str, str]:
    """Return the registry, repository, tag and digest of an image. One of the last two may be empty."""
    name, _, digest = image.partition("@")
    tag = "" if digest else "latest"
    if ":" in name.rpartition("/")[2]:
        name, _, tag = name.rpartition(":")
    first, slash, path = name.partition("/")
    has_registry = slash and (first == "localhost" or "." in first or ":" in first)
    registry, path = (normalize_registry(first), path) if has_registry else (DOCKER_HUB, name)
    return registry, f"library/{path}" if registry == DOCKER_HUB and "/" not in path else path, tag, digest


def label_value(image: str) -> str:
    """Return the value of the job label `image`, such as `python-3.12-3f2a9c`."""
    registry, repository, tag, digest = _split(image)
    normalized = f"{registry}/{repository}{tag and ':' + tag}{digest and '@' + digest}"
    text = f"{repository.rpartition('/')[2]}{tag and '-' + tag}"
    # A malformed name must still give a valid label, so that the agent can say what is wrong with the name.
    text = "".join(c for c in text if c.isascii() and (c.isalnum() or c in "._-")).lstrip("._-") or IMAGE_LABEL
    return f"{text[:LABEL_TEXT_LENGTH]}-{hashlib.sha256(normalized.encode()).hexdigest()[:6]}"


def stored_login(image: str) -> tuple[str, str]:
    """Return the user name and password that `docker login` or `podman login` has stored for an image."""
    registry, repository, _, _ = _split(image)
    return find_login(registry, repository)


async def root_request(image: str | None, auth: RegistryAuth, network: str | None) -> PrepareRootRequest | None:
    """Build the request for a lease's root, without the lease. Return None if the pool's own root is wanted."""
    if network not in (None, "none"):
        message = f'network must be "none" or None, not {network!r}'
        raise invalid(message)
    if not image:
        if image is not None or auth:
            raise invalid("image must not be empty, and registry_auth needs an image")
        return PrepareRootRequest(no_network=True) if network else None
    request = PrepareRootRequest(image=image, no_network=network is not None)
    if auth:
        username, password = await asyncio.to_thread(stored_login, image) if auth is True else auth
        request.login.CopyFrom(RegistryLogin(username=username, password=password))
    return request


async def prepare_root(lease: Lease, template: PrepareRootRequest) -> None:
    """Wait until the worker's agent has pulled the image and created the root."""
    request = PrepareRootRequest(lease=lease.proof)
    request.MergeFrom(template)
    unused = Output(Sink(subprocess.DEVNULL, sys.stdout))
    execution = Execution(lease, (unused, unused), None)
    is_announced = False
    while True:
        try:
            response = await execution.while_held(execution.prepare_root(request))
        except Error as exc:
            if exc.code is not StatusCode.UNIMPLEMENTED:
                raise
            message = f"the agent of {lease.worker} runs an earlier release, which cannot choose an image or network"
            raise Error("AGENT_TOO_OLD", message, StatusCode.UNIMPLEMENTED) from None
        if response.total_bytes and not is_announced:
            log.info("pulling %s on %s (%.1f MB)", request.image, lease.worker, response.total_bytes / 1e6)
            is_announced = True
        if response.ready:
            if response.warning:
                log.warning("%s", response.warning)
            return


async def prepare_roots(
    cluster: Cluster,
    request: AcquireWorkerRequest,
    wait: float,
    held: list[tuple[Lease, GrantedLease]],
    template: PrepareRootRequest,
) -> None:
    """Prepare the roots of several leases concurrently. If one fails, stop waiting for the others.

    An entry of `held` whose host cannot pull the image is replaced with a lease on another host.
    """

    async def prepare_or_move(index: int, failed: list[GrantedLease]) -> None:
        lease, granted = held[index]
        try:
            await prepare_root(lease, template)
        except Error as exc:
            failed = [*failed, granted]
            depends_on_host = exc.reason in {"IMAGE_PULL_FAILED", "IMAGE_TOO_LARGE"}
            if not depends_on_host or not (
                other := await move_after_failed_pull(cluster, request, wait, lease, failed)
            ):
                raise
            held[index] = other
            await return_unused(lease)
            await prepare_or_move(index, failed)

    tasks = [asyncio.create_task(prepare_or_move(index, [])) for index in range(len(held))]
    try:
        await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
