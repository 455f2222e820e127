"""One connection to an agent that a replica relays, as a stream of bytes."""

import asyncio
import random
import time
from contextlib import suppress
from typing import Final

import grpc

from remuda import _fork, _rpc
from remuda._cluster import Cluster
from remuda._connections import Channels, Link
from remuda._release import RELEASE_HEADER
from remuda._timeouts import wait_for
from remuda._tls import DIAGNOSIS_TIMEOUT
from remuda.agent.v1.execution_pb2 import LeaseProof
from remuda.errors import DEADLINE_PASSED, UNREACHABLE, Error, Unavailable, from_rpc
from remuda.v1.relay_pb2 import RelayToAgentRequest, RelayToAgentResponse

# The timeouts in seconds for opening a tunnel, which may need a callback, and for connecting to one replica.
OPEN_TIMEOUT: Final = 15.0
ATTEMPT_TIMEOUT: Final = 3.5
# The seconds after which a connection that has not been established gets a competitor.
SECOND_CONNECTION_DELAY: Final = 0.5
# The seconds for which a replica that sends a message every two seconds may be silent.
SILENCE_TIMEOUT: Final = 10.0
# The maximum number of bytes in one request.
MAX_CHUNK_BYTES: Final = 128 << 10


async def connect_dedicated(channels: Channels, endpoint: str) -> Link:
    """Return an established connection of its own to `endpoint`, which the caller must close.

    If the first connection stalls or fails, a second one is opened. A load balancer that chooses in turn sends that one to
    another replica, whereas a later retry could meet the same hung replica every time.
    """
    links = [channels.dedicated(endpoint)]
    try:
        if not await _any_is_ready(links, SECOND_CONNECTION_DELAY):
            links.append(channels.dedicated(endpoint))
            await _any_is_ready(links, ATTEMPT_TIMEOUT - SECOND_CONNECTION_DELAY)
        links.sort(key=lambda link: link.channel.get_state() is grpc.ChannelConnectivity.READY)
        await _rpc.connect(links[-1], DIAGNOSIS_TIMEOUT)
        return links.pop()
    finally:
        for link in links:
            await link.channel.close()


async def _any_is_ready(links: list[Link], timeout: float) -> bool:
    """Return whether one of the connections is established, after waiting until one is or all have failed."""
    attempts = [asyncio.create_task(_rpc.wait_until_connected(link.channel)) for link in links]
    try:
        with suppress(asyncio.TimeoutError):
            for finished in asyncio.as_completed(attempts, timeout=timeout):
                if await finished:
                    return True
        return False
    finally:
        for task in attempts:
            task.cancel()


class Tunnel:
    """An open `RelayToAgent` call. It has a connection of its own, so that it cannot delay other calls."""

    def __init__(self, link: Link, cluster: Cluster) -> None:
        """Start the call without sending anything."""
        self.is_monitored = False
        self._channel = link.channel
        method = link.channel.stream_stream(
            "/remuda.v1.RelayService/RelayToAgent",
            RelayToAgentRequest.SerializeToString,
            RelayToAgentResponse.FromString,
        )
        self._call = _fork.protect(method(metadata=(*cluster.token.metadata, RELEASE_HEADER)))

    @classmethod
    async def open(cls, cluster: Cluster, proof: LeaseProof) -> "Tunnel":
        """Ask the replicas in random order to relay a connection to the agent of the job that `proof` names."""
        deadline = time.monotonic() + OPEN_TIMEOUT
        endpoints = cluster.endpoints.all
        random.shuffle(endpoints)
        endpoints.sort(key=cluster.endpoints.is_preferred, reverse=True)
        failure: Error = Unavailable(DEADLINE_PASSED, "no replica responded in time", grpc.StatusCode.DEADLINE_EXCEEDED)
        for endpoint in endpoints:
            timeout = deadline - time.monotonic()
            token = cluster.token.metadata
            try:
                return await wait_for(cls._open_at(cluster, endpoint, proof), timeout)
            except asyncio.TimeoutError:
                cluster.endpoints.mark_failed(endpoint)
            except Error as exc:
                is_token_new = exc.code is grpc.StatusCode.UNAUTHENTICATED and cluster.token.refresh(token)
                if not (exc.is_passing or is_token_new or exc.reason == "UNKNOWN_METHOD"):
                    raise
                if not exc.from_cluster:
                    cluster.endpoints.mark_failed(endpoint)
                failure = exc
        try:
            raise failure
        finally:
            # The traceback refers to this frame, and a reference cycle would keep the caller's lease renewed.
            del failure

    @classmethod
    async def _open_at(cls, cluster: Cluster, endpoint: str, proof: LeaseProof) -> "Tunnel":
        await cluster.check(cluster.channels.get(endpoint), ATTEMPT_TIMEOUT)
        link = await connect_dedicated(cluster.channels, endpoint)
        try:
            tunnel = cls(link, cluster)
            await tunnel._send_proof(proof, link.name)
        except BaseException:
            await link.channel.close()
            raise
        return tunnel

    async def _send_proof(self, proof: LeaseProof, endpoint: str) -> None:
        # If the replica has already refused the call, reading from it gives the reason.
        with suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
            await self._call.write(RelayToAgentRequest(lease=proof))
        try:
            first = await self._call.read()
        except grpc.aio.AioRpcError as exc:
            raise from_rpc(exc, endpoint) from None
        if not isinstance(first, RelayToAgentResponse):
            raise Unavailable(UNREACHABLE, f"{endpoint} ended the stream", grpc.StatusCode.UNAVAILABLE)
        self.is_monitored = first.monitored

    async def join(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Copy bytes between a local connection and the agent until either side closes or fails."""
        directions = {asyncio.create_task(self._send(reader)), asyncio.create_task(self._receive(writer))}
        try:
            await asyncio.wait(directions, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in directions:
                task.cancel()

    async def _send(self, reader: asyncio.StreamReader) -> None:
        with suppress(OSError, grpc.aio.AioRpcError, asyncio.InvalidStateError):
            while data := await reader.read(MAX_CHUNK_BYTES):
                await self._call.write(RelayToAgentRequest(data=data))

    async def _receive(self, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError, grpc.aio.AioRpcError, asyncio.TimeoutError):
            while isinstance(response := await self._read(), RelayToAgentResponse):
                writer.write(response.data)
                await writer.drain()

    async def _read(self) -> object:
        reading = self._call.read()
        return await (wait_for(reading, SILENCE_TIMEOUT) if self.is_monitored else reading)

    async def close(self) -> None:
        """End the call, which closes the replica's connection to the agent."""
        await self._channel.close()
