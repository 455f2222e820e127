"""The blocking API, which runs each call of `remuda.aio` and waits for its result.

All blocking clients share one event loop in a background thread, which also renews their leases.
"""

import os
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from contextlib import suppress
from functools import wraps
from types import TracebackType
from typing import Any, Concatenate, ParamSpec, TypeVar

from google.protobuf.message import Message

from remuda import _fork, aio
from remuda._loop import wait
from remuda._output import to_bytes
from remuda._pipes import reader, writer
from remuda._signals import SIGKILL, SIGTERM
from remuda._worker import check_entry
from remuda.v1.event_pb2 import Event

P = ParamSpec("P")
T = TypeVar("T")
W = TypeVar("W")
A = TypeVar("A", bound=Message)

# Hide this module's frames in pytest's tracebacks.
__tracebackhide__ = True


def _blocking(method: Callable[Concatenate[Any, P], Awaitable[T]]) -> Callable[Concatenate[Any, P], T]:
    @wraps(method)
    def call(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> T:  # noqa: ANN401
        return wait(method(self._inner, *args, **kwargs))

    return call


def _blocking_wrapped(
    wrapper: Callable[[T], W], method: Callable[Concatenate[Any, P], Awaitable[T]]
) -> Callable[Concatenate[Any, P], W]:
    @wraps(method)
    def call(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> W:  # noqa: ANN401
        return wrapper(wait(method(self._inner, *args, **kwargs)))

    return call


def _clean_up(cleanup: Coroutine[Any, Any, None]) -> None:
    """Wait for `cleanup`. A forked child skips it, because everything that it would release belongs to the parent."""
    if _fork.is_forked_child():
        cleanup.close()
    else:
        wait(cleanup)


class Process:
    """A command that is running on a worker, with an interface like `subprocess.Popen`.

    Leaving its `with` block stops the command if it is still running. If it was started with `stdout=subprocess.PIPE`,
    iterating over it yields the lines of its output.
    """

    def __init__(self, inner: aio.Process) -> None:
        """Wrap an asyncio process. Use `Worker.start` to create one."""
        self._inner = inner
        self.args = inner.args
        self._output: tuple[Any, Any] | None = None
        self.stdin = writer(inner)
        self.stdout, self.stderr = reader(inner, inner.running.out), reader(inner, inner.running.err)

    wait = _blocking(aio.Process.wait)

    def send_signal(self, signal: int) -> None:
        """Send a signal to the command and the processes that it started. Do nothing if it has exited."""
        wait(self._inner.running.signal(signal))

    def terminate(self) -> None:
        """Send SIGTERM to the command."""
        self.send_signal(SIGTERM)

    def kill(self) -> None:
        """Send SIGKILL to the command."""
        self.send_signal(SIGKILL)

    @property
    def returncode(self) -> int | None:
        """The exit status, which is negative for a signal. None if the command is still running or its status is unknown."""
        return self._inner.returncode

    @property
    def pid(self) -> int:
        """Raise `AttributeError`, because a remote process id would refer to an unrelated local process."""
        return self._inner.pid

    def poll(self) -> int | None:
        """Return the exit status, or None if the command is still running."""
        return self._inner.poll()

    def communicate(self, input: str | bytes | None = None, timeout: float | None = None) -> tuple[Any, Any]:  # noqa: A002
        """Send `input`, wait for the command to exit, and return `(stdout, stderr)`. A stream that is not a pipe is None.

        After `subprocess.TimeoutExpired`, you can call this again without losing output.
        """
        if self.stdin and not self.stdin.closed:
            with suppress(BrokenPipeError):
                self.stdin.flush()
        wait(self._inner.running.finish_input_and_wait(to_bytes(input, self._inner.text), timeout))
        if self._output is None:
            self._output = self.stdout and self.stdout.read(), self.stderr and self.stderr.read()
        for file in (self.stdin, self.stdout, self.stderr):
            if file:
                file.close()
        return self._output

    def write(self, data: str | bytes) -> None:
        """Write to the command's standard input, if it was started with `stdin=subprocess.PIPE`."""
        if self.stdin and not self.stdin.closed:
            self.stdin.flush()
        wait(self._inner.write(data))

    def close_input(self) -> None:
        """Close the command's standard input."""
        if self.stdin and not self.stdin.closed:
            self.stdin.flush()
        wait(self._inner.close_input())

    def readline(self) -> str | bytes:
        """Read the next line of standard output. The result is empty at the end of the stream."""
        if self.stdout is None:
            raise ValueError("the command was not started with stdout=subprocess.PIPE")
        line: str | bytes = self.stdout.readline()
        return line

    def __repr__(self) -> str:
        return repr(self._inner)

    def __iter__(self) -> "Process":
        """Iterate over the lines of standard output."""
        return self

    def __next__(self) -> str | bytes:
        """Read the next line."""
        if line := self.readline():
            return line
        raise StopIteration

    def __enter__(self) -> "Process":
        """Return the process, which is stopped at the end of the block."""
        return self

    def __exit__(
        self, kind: type[BaseException] | None, raised: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Stop the command if it is still running."""
        if _fork.is_forked_child():
            return
        with suppress(Exception):
            if self.stdin:
                self.stdin.close()
        wait(self._inner.__aexit__(kind, raised, trace))


class Worker:
    """A leased worker. Its lease is renewed in the background until the worker is returned.

    Leaving its `with` block always returns the worker. The job is reported as failed if the block raises an exception or
    the last command fails.
    """

    def __init__(self, inner: aio.Worker) -> None:
        """Wrap an asyncio worker. Use `Client.lease` to create one."""
        self._inner = inner
        self.name, self.job, self.epoch = inner.name, inner.job, inner.epoch
        self.labels, self.annotations = inner.labels, inner.annotations

    run = _blocking(aio.Worker.run)
    start = _blocking_wrapped(Process, aio.Worker.start)
    upload = _blocking(aio.Worker.upload)
    download = _blocking(aio.Worker.download)
    save = _blocking(aio.Worker.save)
    give_back = _blocking(aio.Worker.give_back)

    @property
    def returned(self) -> str | None:
        """The name to pass to `Client.wait_return`, or None until the worker has been returned."""
        return self._inner.returned

    def __repr__(self) -> str:
        return repr(self._inner)

    def check(self) -> None:
        """Raise an error unless the worker is certainly held. See `remuda.aio.Worker.check`."""
        self._inner.check()

    def detach(self) -> None:
        """Stop renewing the lease without returning the worker. See `remuda.aio.Worker.detach`."""
        self._inner.detach()

    def fail(self) -> None:
        """Mark the job as failed. This is reported when the worker is returned."""
        self._inner.fail()

    def __enter__(self) -> "Worker":
        """Hold the worker until the end of the block. Raise `LeaseLost` if it was already returned."""
        check_entry([self._inner])
        return self

    def __exit__(
        self, kind: type[BaseException] | None, raised: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Return the worker. Raise an error only if the lease was lost and no other exception is active."""
        _clean_up(self._inner.__aexit__(kind, raised, trace))


class Workers(list[Worker]):
    """Workers that were leased together. Leaving the `with` block returns all of them."""

    def __init__(self, inner: aio.Workers) -> None:
        """Wrap asyncio workers. Use `Client.lease_all` to create them."""
        super().__init__(map(Worker, inner))
        self._inner = inner

    def __enter__(self) -> "Workers":
        """Hold the workers until the end of the block. Raise `LeaseLost` if they were all returned."""
        check_entry(self._inner)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, raised: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Return every worker, in the same way as at the end of its own `with` block."""
        _clean_up(self._inner.__aexit__(kind, raised, trace))


class Events:
    """An iterator over a cluster's events."""

    def __init__(self, inner: aio.Events) -> None:
        """Wrap an asyncio watch. Use `Client.events` to create one."""
        self._inner = inner

    next = _blocking(aio.Events.next)

    def close(self) -> None:
        """Stop watching. This also ends an iteration in another thread."""
        _clean_up(self._inner.close())

    @property
    def token(self) -> str:
        """Pass this as `since` to resume without a gap, even in another process. The last few events may repeat."""
        return self._inner.token

    def __iter__(self) -> "Events":
        """Iterate over the events."""
        return self

    def __next__(self) -> Event:
        """Wait for the next event."""
        event = self.next()
        if event is None:
            raise StopIteration
        return event


class Client:
    """A client of one cluster. It connects when it is first used."""

    def __init__(  # noqa: PLR0913
        self,
        endpoints: str | Iterable[str] | None = None,
        *,
        cluster: str | None = None,
        fixed: bool = False,
        ca: str | os.PathLike[str] | None = None,
        token: str | bytes | None = None,
        token_file: str | os.PathLike[str] | None = None,
        proxy: str | None = None,
        host_timeout: float | None = None,
        holder: str = "",
    ) -> None:
        """Create a client. See `remuda.aio.Client` for the arguments."""
        self._inner = aio.Client(
            endpoints,
            cluster=cluster,
            fixed=fixed,
            ca=ca,
            token=token,
            token_file=token_file,
            proxy=proxy,
            host_timeout=host_timeout,
            holder=holder,
        )

    lease = _blocking_wrapped(Worker, aio.Client.lease)
    lease_all = _blocking_wrapped(Workers, aio.Client.lease_all)
    resume = _blocking_wrapped(Worker, aio.Client.resume)
    renew_job = _blocking(aio.Client.renew_job)
    workers = _blocking(aio.Client.workers)
    return_worker_to_pool = _blocking(aio.Client.return_worker_to_pool)
    wait_return = _blocking(aio.Client.wait_return)

    def close(self) -> None:
        """Close all connections permanently. Leases that are still held expire, and pending calls fail."""
        _clean_up(self._inner.close())

    def call(self, request: Message, answer: type[A]) -> A:
        """Send a unary request of the gRPC API, and return its response of type `answer`. See `remuda.aio.Client.call`."""
        return wait(self._inner.call(request, answer))

    def events(
        self, parent: str = "", *, selector: aio.Selector = "", since: str | int | None = None, follow: bool = True
    ) -> Events:
        """Watch events. See `remuda.aio.Client.events`."""
        return Events(self._inner.events(parent, selector=selector, since=since, follow=follow))

    def __enter__(self) -> "Client":
        """Use the client until the end of the block."""
        return self

    def __exit__(
        self, kind: type[BaseException] | None, raised: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Close the client."""
        self.close()
