"""The client for programs without asyncio: every call is that of `remuda.aio`, waited for.

All clients share one event loop in a thread of its own, where leases are renewed.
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
from remuda.v1.event_pb2 import Event

P = ParamSpec("P")
T = TypeVar("T")
W = TypeVar("W")
A = TypeVar("A", bound=Message)

# pytest then shows the caller's line, not those of this module.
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
    """A command that runs on the worker, much like a `subprocess.Popen`.

    Use it in a `with` block: at its end the command is ended if it still runs. Iterate over it to read its output by lines,
    if it was started with `stdout=subprocess.PIPE`.
    """

    def __init__(self, inner: aio.Process) -> None:
        """Made by `start` of a worker."""
        self._inner = inner
        self.args = inner.args
        self._output: tuple[Any, Any] | None = None
        self.stdin = writer(inner)
        self.stdout, self.stderr = reader(inner, inner.running.out), reader(inner, inner.running.err)

    wait = _blocking(aio.Process.wait)

    def send_signal(self, signal: int) -> None:
        """Send a signal to the command and to what it started. One that has ended gets none."""
        wait(self._inner.running.signal(signal))

    def terminate(self) -> None:
        """Ask the command to end."""
        self.send_signal(SIGTERM)

    def kill(self) -> None:
        """End the command at once."""
        self.send_signal(SIGKILL)

    @property
    def returncode(self) -> int | None:
        """The exit status, negative for a signal; None while the command runs, or if its end is not known."""
        return self._inner.returncode

    @property
    def pid(self) -> int:
        """Raise an error: a number of the worker's would mean another process here."""
        return self._inner.pid

    def poll(self) -> int | None:
        """Give the exit status if the command has ended, else None."""
        return self._inner.poll()

    def communicate(self, input: str | bytes | None = None, timeout: float | None = None) -> tuple[Any, Any]:  # noqa: A002
        """Write all input, wait for the end, and give what standard output and standard error have, where they are pipes.

        After `subprocess.TimeoutExpired` call it again: no output is lost.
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
        """End the command's standard input."""
        if self.stdin and not self.stdin.closed:
            self.stdin.flush()
        wait(self._inner.close_input())

    def readline(self) -> str | bytes:
        """Read the next line of standard output; an empty one at its end."""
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
        """Use the command until the end of the block."""
        return self

    def __exit__(
        self, kind: type[BaseException] | None, raised: BaseException | None, trace: TracebackType | None
    ) -> None:
        """End the command."""
        if _fork.is_forked_child():
            return
        with suppress(Exception):
            if self.stdin:
                self.stdin.close()
        wait(self._inner.__aexit__(kind, raised, trace))


class Worker:
    """A worker under a lease, which is renewed in the background until the worker is returned.

    Use it in a `with` block: at its end the worker is returned, whatever happened. An exception, or a command that failed,
    is reported as the failure of the job.
    """

    def __init__(self, inner: aio.Worker) -> None:
        """Made by `lease` of a client."""
        self._inner = inner
        self.name, self.job, self.epoch = inner.name, inner.job, inner.epoch
        self.labels, self.annotations = inner.labels, inner.annotations

    run = _blocking(aio.Worker.run)
    start = _blocking_wrapped(Process, aio.Worker.start)
    upload = _blocking(aio.Worker.upload)
    download = _blocking(aio.Worker.download)
    give_back = _blocking(aio.Worker.give_back)

    @property
    def returned(self) -> str | None:
        """The name of the return, once it has begun."""
        return self._inner.returned

    def __repr__(self) -> str:
        return repr(self._inner)

    def check(self) -> None:
        """Raise an error unless the worker is certainly held. See `remuda.aio.Worker.check`."""
        self._inner.check()

    def fail(self) -> None:
        """Report the job as failed when the worker is returned."""
        self._inner.fail()

    def __enter__(self) -> "Worker":
        """Hold the worker until the end of the block."""
        return self

    def __exit__(
        self, kind: type[BaseException] | None, raised: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Return the worker. Only the loss of the lease is an error, and only if there is no other."""
        _clean_up(self._inner.__aexit__(kind, raised, trace))


class Workers(list[Worker]):
    """Workers that were leased together. At the end of a `with` block all are returned."""

    def __init__(self, inner: aio.Workers) -> None:
        """Made by `lease_all` of a client."""
        super().__init__(map(Worker, inner))
        self._inner = inner

    def __enter__(self) -> "Workers":
        """Hold the workers until the end of the block."""
        return self

    def __exit__(
        self, kind: type[BaseException] | None, raised: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Return the workers, as each does at the end of its own block."""
        _clean_up(self._inner.__aexit__(kind, raised, trace))


class Events:
    """Events as they happen. Iterate over it."""

    def __init__(self, inner: aio.Events) -> None:
        """Made by `events` of a client."""
        self._inner = inner

    next = _blocking(aio.Events.next)

    def close(self) -> None:
        """Stop watching. This also ends an iteration in another thread."""
        _clean_up(self._inner.close())

    @property
    def token(self) -> str:
        """Pass it as `since` to go on after the last event that was given out, also in another process."""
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
        holder: str = "",
    ) -> None:
        """Take a saved login or endpoints, a CA and an access token, and the holder, as `remuda.aio.Client` does."""
        self._inner = aio.Client(
            endpoints, cluster=cluster, fixed=fixed, ca=ca, token=token, token_file=token_file, holder=holder
        )

    lease = _blocking_wrapped(Worker, aio.Client.lease)
    lease_all = _blocking_wrapped(Workers, aio.Client.lease_all)
    workers = _blocking(aio.Client.workers)
    wait_return = _blocking(aio.Client.wait_return)

    def close(self) -> None:
        """Close all connections permanently. Leases that are still held expire, and pending calls fail."""
        _clean_up(self._inner.close())

    def call(self, request: Message, answer: type[A]) -> A:
        """Send any request of the gRPC API that has one answer. See `remuda.aio.Client.call`."""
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
