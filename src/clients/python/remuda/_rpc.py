"""One call over one connection: how it is encoded, and what its errors mean."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final, Generic, TypeVar, cast

import grpc
from google.protobuf.message import Message
from grpc import ChannelConnectivity

from remuda import _fork
from remuda._connections import Way, check_process, closed
from remuda._tls import ASK, misfit
from remuda._token import Metadata
from remuda.agent.v1 import execution_pb2
from remuda.errors import DEADLINE_PASSED, TLS_FAILED, UNREACHABLE, error, from_rpc
from remuda.v1 import access_pb2, cluster_pb2, event_pb2, lease_pb2, pool_pb2, worker_pb2

M = TypeVar("M", bound=Message)

SERVED = (access_pb2, cluster_pb2, event_pb2, execution_pb2, lease_pb2, pool_pb2, worker_pb2)
PATHS: Final = {
    method.input_type.full_name: f"/{service.full_name}/{method.name}"
    for module in SERVED
    for service in module.DESCRIPTOR.services_by_name.values()
    for method in service.methods
}


async def send(  # noqa: PLR0913
    way: Way,
    request: Message,
    answer: type[M],
    seconds: float,
    metadata: Metadata = (),
    *,
    on_send: Callable[[], None] | None = None,
) -> M:
    """Send a request once. `on_send` is called once there is a connection, because from then on the request may arrive."""
    with way.connection.used():
        await connect(way, seconds)
        if on_send:
            on_send()
        method = way.channel.unary_unary(PATHS[request.DESCRIPTOR.full_name], _encode, answer.FromString)
        try:
            return await _fork.protect(method(request, timeout=seconds, metadata=metadata))
        except grpc.aio.AioRpcError as failed:
            raise from_rpc(failed, way.peer) from None
        except asyncio.CancelledError:
            _check_open(way)
            raise


class Stream(Generic[M]):
    """A call that is answered by many messages."""

    def __init__(self, call: "grpc.aio.UnaryStreamCall[Message, M]", way: Way) -> None:
        """Read from a call that was opened."""
        self._call = call
        self._way = way
        self._loop = asyncio.get_running_loop()

    @classmethod
    async def open(
        cls, way: Way, request: Message, answer: type[M], seconds: float, *, metadata: Metadata = ()
    ) -> "Stream[M]":
        """Send the request, and wait until it is being served."""
        with way.connection.used():
            await connect(way, seconds)
            method = way.channel.unary_stream(PATHS[request.DESCRIPTOR.full_name], _encode, answer.FromString)
            call = _fork.protect(method(request, metadata=metadata))
            way.connection.follow(call)
        try:
            await asyncio.wait_for(call.wait_for_connection(), seconds)
        except grpc.aio.AioRpcError as failed:
            raise from_rpc(failed, way.peer) from None
        except asyncio.TimeoutError:
            words = f"{way.peer} did not answer within {seconds:g} s"
            raise error(DEADLINE_PASSED, words, grpc.StatusCode.DEADLINE_EXCEEDED) from None
        except asyncio.CancelledError:
            _check_open(way)
            raise
        return cls(call, way)

    async def read(self) -> M | None:
        """Give the next message; none at the end."""
        check_process()
        try:
            message = await self._call.read()
        except grpc.aio.AioRpcError as failed:
            raise from_rpc(failed, self._way.peer) from None
        except asyncio.CancelledError:
            _check_open(self._way)
            raise
        return None if message is grpc.aio.EOF else cast("M", message)

    def close(self) -> None:
        """Read no further."""
        self._call.cancel()

    def __del__(self) -> None:
        """Read no further, where nobody can. gRPC itself goes on: whoever counts calls until their ends keeps them alive."""
        if _fork.is_forked_child():
            return
        # This may be another thread than the loop's. One that is closed has ended the call.
        with suppress(RuntimeError):
            self._loop.call_soon_threadsafe(self._call.cancel)


async def connect(way: Way, seconds: float) -> None:
    """Wait for the connection, so that a call that was never sent is known from one that may have arrived."""
    if way.channel.get_state(try_to_connect=True) is ChannelConnectivity.READY:
        return
    with suppress(asyncio.TimeoutError):
        if await asyncio.wait_for(_connected(way.channel), seconds):
            return
    if way.channel.get_state() is ChannelConnectivity.SHUTDOWN:
        raise closed("absent")
    why = None
    # After a very short timeout, the diagnosis would take longer than the caller was willing to wait.
    if seconds >= ASK or way.channel.get_state() is ChannelConnectivity.TRANSIENT_FAILURE:
        why = await misfit(way.peer, way.roots, has_name=not way.is_agent)
    reason, words = (TLS_FAILED, why) if why else (UNREACHABLE, "no connection")
    raise error(reason, f"{way.peer}: {words}", grpc.StatusCode.UNAVAILABLE)


async def _connected(channel: grpc.aio.Channel) -> bool:
    while (state := channel.get_state(try_to_connect=True)) is not ChannelConnectivity.READY:
        if state in (ChannelConnectivity.TRANSIENT_FAILURE, ChannelConnectivity.SHUTDOWN):
            return False
        await channel.wait_for_state_change(state)
    return True


def _check_open(way: Way) -> None:
    """Raise an error if it is the end of the connection that has cancelled a call, and not whoever waits for it."""
    # Python 3.10 does not know whether a task is being cancelled.
    is_cancelled = getattr(asyncio.current_task(), "cancelling", int)()
    if not is_cancelled and way.channel.get_state() is ChannelConnectivity.SHUTDOWN:
        raise closed("unknown") from None


def _encode(message: Message) -> bytes:
    return message.SerializeToString()
