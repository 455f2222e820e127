"""Makes a single gRPC call on one connection, without retries, and translates its errors."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final, Generic, TypeVar, cast

import grpc
from google.protobuf.message import Message
from grpc import ChannelConnectivity

from remuda import _fork
from remuda._connections import Link, check_process, closed_error
from remuda._release import RELEASE_HEADER
from remuda._timeouts import wait_for
from remuda._tls import DIAGNOSIS_TIMEOUT, diagnose_tls_failure
from remuda._token import Metadata
from remuda.agent.v1 import execution_pb2
from remuda.errors import DEADLINE_PASSED, TLS_FAILED, UNREACHABLE, error, from_rpc
from remuda.v1 import access_pb2, cluster_pb2, event_pb2, job_pb2, lease_pb2, pool_pb2, worker_pb2

M = TypeVar("M", bound=Message)

SERVICE_MODULES = (access_pb2, cluster_pb2, event_pb2, execution_pb2, job_pb2, lease_pb2, pool_pb2, worker_pb2)
METHOD_PATHS: Final = {
    method.input_type.full_name: f"/{service.full_name}/{method.name}"
    for module in SERVICE_MODULES
    for service in module.DESCRIPTOR.services_by_name.values()
    for method in service.methods
}


async def send(  # noqa: PLR0913
    link: Link,
    request: Message,
    response_type: type[M],
    timeout: float,
    metadata: Metadata = (),
    *,
    on_send: Callable[[], None] | None = None,
    response_headers: dict[str, str | bytes] | None = None,
) -> M:
    """Send a request once. `on_send` is called once there is a connection, because from then on the request may arrive.

    The headers of a successful response are added to `response_headers`.
    """
    with link.connection.count_call():
        await connect(link, timeout)
        if on_send:
            on_send()
        method = link.channel.unary_unary(METHOD_PATHS[request.DESCRIPTOR.full_name], _encode, response_type.FromString)
        try:
            call = _fork.protect(method(request, timeout=timeout, metadata=(*metadata, RELEASE_HEADER)))
            response = await call
            if response_headers is not None:
                response_headers.update(cast("Metadata", tuple(await call.initial_metadata())))
        except grpc.aio.AioRpcError as exc:
            raise from_rpc(exc, link.name) from None
        except asyncio.CancelledError:
            _raise_if_closed(link)
            raise
        return response


class Stream(Generic[M]):
    """A server-streaming call."""

    def __init__(self, call: "grpc.aio.UnaryStreamCall[Message, M]", link: Link) -> None:
        """Wrap a call. Use `open` to create one."""
        self._call = call
        self._link = link
        self._loop = asyncio.get_running_loop()

    @classmethod
    async def open(
        cls, link: Link, request: Message, response_type: type[M], timeout: float, *, metadata: Metadata = ()
    ) -> "Stream[M]":
        """Send the request, and wait up to `timeout` seconds for the server to accept it."""
        with link.connection.count_call():
            await connect(link, timeout)
            method = link.channel.unary_stream(
                METHOD_PATHS[request.DESCRIPTOR.full_name], _encode, response_type.FromString
            )
            call = _fork.protect(method(request, metadata=(*metadata, RELEASE_HEADER)))
            link.connection.count_until_done(call)
        try:
            await wait_for(call.wait_for_connection(), timeout)
        except grpc.aio.AioRpcError as exc:
            raise from_rpc(exc, link.name) from None
        except asyncio.TimeoutError:
            message = f"{link.name} did not answer within {timeout:g} s"
            raise error(DEADLINE_PASSED, message, grpc.StatusCode.DEADLINE_EXCEEDED) from None
        except asyncio.CancelledError:
            call.cancel()
            _raise_if_closed(link)
            raise
        return cls(call, link)

    async def read(self) -> M | None:
        """Return the next message, or None at the end of the stream."""
        check_process()
        try:
            message = await self._call.read()
        except grpc.aio.AioRpcError as exc:
            raise from_rpc(exc, self._link.name) from None
        except asyncio.CancelledError:
            _raise_if_closed(self._link)
            raise
        return None if message is grpc.aio.EOF else cast("M", message)

    def close(self) -> None:
        """Cancel the call."""
        self._call.cancel()

    def __del__(self) -> None:
        """Cancel an abandoned call. gRPC would not, because the callback that counts calls keeps it alive."""
        if _fork.is_forked_child():
            return
        # This may run in any thread. If the loop is closed, the call has already ended.
        with suppress(RuntimeError):
            self._loop.call_soon_threadsafe(self._call.cancel)


async def connect(link: Link, timeout: float) -> None:
    """Wait until the channel is connected. If this fails, the request was certainly not sent."""
    if link.channel.get_state(try_to_connect=True) is ChannelConnectivity.READY:
        return
    with suppress(asyncio.TimeoutError):
        if await wait_for(wait_until_connected(link.channel), timeout):
            return
    if link.channel.get_state() is ChannelConnectivity.SHUTDOWN:
        raise closed_error("absent")
    diagnosis = None
    # After a very short timeout, the diagnosis would take longer than the caller was willing to wait.
    if timeout >= DIAGNOSIS_TIMEOUT or link.channel.get_state() is ChannelConnectivity.TRANSIENT_FAILURE:
        diagnosis = await diagnose_tls_failure(
            link.peer, link.roots, check_hostname=not link.is_agent, proxy=link.proxy
        )
    reason, message = (TLS_FAILED, diagnosis) if diagnosis else (UNREACHABLE, "no connection")
    raise error(reason, f"{link.name}: {message}", grpc.StatusCode.UNAVAILABLE)


async def wait_until_connected(channel: grpc.aio.Channel) -> bool:
    """Start to connect, and return whether that has succeeded."""
    while (state := channel.get_state(try_to_connect=True)) is not ChannelConnectivity.READY:
        if state in (ChannelConnectivity.TRANSIENT_FAILURE, ChannelConnectivity.SHUTDOWN):
            return False
        await channel.wait_for_state_change(state)
    return True


def _raise_if_closed(link: Link) -> None:
    """Raise CLIENT_CLOSED if a call was cancelled because its channel was closed, rather than by the calling task."""
    # Python 3.10 does not know whether a task is being cancelled.
    is_cancelled = getattr(asyncio.current_task(), "cancelling", int)()
    if not is_cancelled and link.channel.get_state() is ChannelConnectivity.SHUTDOWN:
        raise closed_error("unknown") from None


def _encode(message: Message) -> bytes:
    return message.SerializeToString()
