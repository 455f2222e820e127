"""Times the story's path: lease a worker, run a job, and return the worker."""

import asyncio
import subprocess
import uuid
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import grpc

from case import Case
from cluster import ENTER, Cluster, clusters
from remuda import aio
from remuda.v1 import lease_pb2

SIZES = (1, 50)


class Stubs:
    """Calls the lease service with plain gRPC, as a scheduler on generated stubs does."""

    def __init__(self, cluster: Cluster) -> None:
        """Connect to the cluster's leader."""
        endpoint = cluster.endpoints[cluster.leader() - 1]
        self._metadata: tuple[tuple[str, str], ...] = ()
        if cluster.is_secure:
            channel = grpc.secure_channel(
                endpoint, grpc.ssl_channel_credentials(Path(cluster.options["ca"]).read_bytes())
            )
            self._metadata = (("authorization", f"Bearer {Path(cluster.options['token_file']).read_text().strip()}"),)
        else:
            channel = grpc.insecure_channel(endpoint)
        self._channel = cluster.enter_context(channel)

    def _call(self, method: str, request: bytes) -> bytes:
        call: grpc.UnaryUnaryMultiCallable[bytes, bytes] = self._channel.unary_unary(
            f"/remuda.v1.LeaseService/{method}"
        )
        return call(request, metadata=self._metadata)

    def cycle(self, count: int) -> None:
        """Acquire and return a worker `count` times in a row."""
        for _ in range(count):
            job = uuid.uuid4().hex
            acquire = lease_pb2.AcquireWorkerRequest(pool="pools/default", job_id=job, wait={"seconds": 60})
            lease = lease_pb2.AcquireWorkerResponse.FromString(
                self._call("AcquireWorker", acquire.SerializeToString())
            ).lease
            give_back = lease_pb2.ReturnWorkerToPoolRequest(
                worker=lease.worker, job_id=job, epoch=lease.epoch, work_stopped=True
            )
            self._call("ReturnWorkerToPool", give_back.SerializeToString())


def python_cycles(cluster: Cluster, count: int, *command: str) -> None:
    """Lease a worker `count` times in a row, and run the command on it if there is one."""
    for _ in range(count):
        with cluster.client.lease(wait=60) as worker:
            if command:
                worker.run(command, check=True)


async def asyncio_cycles(client: aio.Client, count: int) -> None:
    """Lease a worker `count` times in a row."""
    for _ in range(count):
        async with client.lease(wait=60):
            pass


def python_commands(cluster: Cluster, count: int) -> None:
    """Run `count` commands under one lease."""
    with cluster.client.lease(wait=60) as worker:
        for _ in range(count):
            worker.run(["true"], check=True)


def local_commands(count: int) -> None:
    """Run `count` local commands."""
    for _ in range(count):
        subprocess.run(["true"], check=True)


def lease_cases(cluster: Cluster) -> Iterator[Case]:
    """Yield the cases that only acquire and return."""
    stubs, loop = Stubs(cluster), asyncio.new_event_loop()
    client = aio.connect(",".join(cluster.endpoints), **cluster.options)
    for count in SIZES:
        name, baseline = f"Acquire and return, {count} in a row", ("gRPC stubs", partial(stubs.cycle, count))
        yield Case(name, cluster.label("Python"), partial(python_cycles, cluster, count), *baseline, target=2)

        def run_on_loop(count: int = count) -> None:
            loop.run_until_complete(asyncio_cycles(client, count))

        yield Case(name, cluster.label("asyncio"), run_on_loop, *baseline, target=2)
        line = f"for _ in $(seq {count}); do remuda acquire --wait 1m --ttl 1m; remuda return --no-wait; done"
        yield Case(name, cluster.label("Command line"), cluster.timed(line), *baseline)
    loop.run_until_complete(client.close())
    loop.close()


def job_cases(cluster: Cluster) -> Iterator[Case]:
    """Yield the cases that run `true`."""
    for count in SIZES:
        baseline = ("Local processes", partial(local_commands, count))
        each = f"for job in $(seq -f $RANDOM-%g {count}); do"

        name = f"Jobs, {count} in a row"
        yield Case(name, cluster.label("`remuda run`"), cluster.timed(f"{each} remuda run -- true; done"), *baseline)
        yield Case(name, cluster.label("`remuda enter`"), cluster.timed(f"{each} {ENTER} -- true; done"), *baseline)
        yield Case(name, cluster.label("Python"), partial(python_cycles, cluster, count, "true"), *baseline)
        detached = f"{each} remuda logs -f $(remuda run --detach -- true); done"
        yield Case(name, cluster.label("`--detach` and `logs -f`"), cluster.timed(detached), *baseline)

        name = f"Commands in one lease, {count} in a row"
        held = f"remuda acquire --wait 1m -- bash -ec '{each} remuda exec -- true; done'"
        yield Case(name, cluster.label("`remuda exec`"), cluster.timed(held), *baseline)
        yield Case(name, cluster.label("Python"), partial(python_commands, cluster, count), *baseline)


def cases() -> Iterator[Case]:
    """Yield all cases, without and with TLS."""
    for cluster in clusters():
        yield from lease_cases(cluster)
        yield from job_cases(cluster)
