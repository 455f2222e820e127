"""A command that runs on a worker while its caller does other things."""

import asyncio
import errno
import subprocess
from collections.abc import Iterable
from contextlib import suppress
from types import TracebackType
from typing import Any

from remuda import _fork
from remuda._command import Args, Command
from remuda._execution import Execution
from remuda._output import AHEAD_OF_OTHER, PIECE, Pipe, Source, Text, to_bytes
from remuda._signals import SIGKILL, SIGPIPE, SIGTERM, worker_number
from remuda.agent.v1.execution_pb2 import ExitStatus
from remuda.errors import Error

# pytest then shows the caller's line, not those of this module.
__tracebackhide__ = True

# Seconds for a command to end when its block does, before it is killed.
AT_END = 5.0

# asyncio itself keeps no task alive.
_BEGUN: set[asyncio.Task[Any]] = set()


def _begin(doing: "asyncio.Task[Any]") -> "asyncio.Task[Any]":
    """Keep a task until it has ended. Whoever waits for it is told of its error; that nobody does is no fault."""

    def has_ended(task: "asyncio.Task[Any]") -> None:
        _BEGUN.discard(task)
        if not task.cancelled():
            task.exception()

    _BEGUN.add(doing)
    doing.add_done_callback(has_ended)
    return doing


class Reader:
    """Standard output or standard error of a command. Read it as an `asyncio.StreamReader`, or iterate over its lines."""

    def __init__(self, running: "Running", pipe: Pipe, text: Text | None) -> None:
        """Made by `start` of a worker."""
        self._running, self._pipe = running, pipe
        self._decoder = text.decoder() if text else None
        self._none: Any = "" if text else b""
        self._end_of_line: Any = "\n" if text else b"\n"
        # Pieces of a line without its end, and the last piece with the place in it from which on it was not read.
        self._begun: list[Any] = []
        self._piece, self._at = self._none, 0

    async def _next(self) -> bool:
        """Read the next piece. Says whether there was one."""
        self._begun.append(self._piece[self._at :])
        self._piece, self._at = self._none, 0
        while not self._piece:
            data = await self._running.take(self._pipe, PIECE)
            self._piece = self._decoder.decode(data, final=not data) if self._decoder else data
            if not data:
                break
        return bool(self._piece)

    def _held(self, end: int) -> Any:  # noqa: ANN401
        """Give what was read, up to a place in the last piece."""
        held = self._none.join((*self._begun, self._piece[self._at : end]))
        self._begun.clear()
        self._at = end
        return held

    async def readline(self) -> Any:  # noqa: ANN401
        """Read the next line, however long it is; an empty one at the end."""
        while not (end := self._piece.find(self._end_of_line, self._at) + 1):
            if not await self._next():
                break
        return self._held(end or len(self._piece))

    async def read(self, size: int = -1) -> Any:  # noqa: ANN401
        """Read what there is, at most `size`; by default all until the end."""
        while (size < 0 or not (self._at < len(self._piece) or any(self._begun))) and await self._next():
            pass
        held = self._held(len(self._piece))
        if 0 <= size < len(held):
            self._piece, self._at = held, size
            return held[:size]
        return held

    async def close(self) -> None:
        """Read no further. A command that writes on is ended by SIGPIPE, as in a pipeline."""
        await self._running.leave(self._pipe)

    def __aiter__(self) -> "Reader":
        """Iterate over the lines."""
        return self

    async def __anext__(self) -> Any:  # noqa: ANN401
        """Read the next line."""
        if line := await self.readline():
            return line
        raise StopAsyncIteration


class Writer:
    """Standard input of a command. Write to it as to an `asyncio.StreamWriter`."""

    def __init__(self, running: "Running", text: Text | None) -> None:
        """Made by `start` of a worker."""
        self._running, self._text = running, text
        self._giving: asyncio.Task[None] | None = None
        self._is_closing = False

    def _give(self, data: bytes, *, end: bool) -> None:
        self._giving = _begin(asyncio.create_task(self._running.give(data, end=end)))

    def write(self, data: str | bytes) -> None:
        """Begin to write."""
        self._give(to_bytes(data, self._text), end=False)

    def writelines(self, lines: Iterable[str | bytes]) -> None:
        """Begin to write several pieces."""
        for line in lines:
            self.write(line)

    async def drain(self) -> None:
        """Wait until all is written, and raise an error if the command reads no more."""
        if self._giving:
            await asyncio.shield(self._giving)

    def close(self) -> None:
        """End the input after what was written."""
        if not self._is_closing:
            self._is_closing = True
            self._give(b"", end=True)

    write_eof = close

    def is_closing(self) -> bool:
        """Say whether the input was ended."""
        return self._is_closing

    async def wait_closed(self) -> None:
        """Wait until the end of the input is written."""
        with suppress(BrokenPipeError):
            await self.drain()


class Running:
    """A running command, as the processes of `remuda` and `remuda.aio` share it."""

    def __init__(  # noqa: PLR0913
        self,
        execution: Execution,
        command: Command,
        out: Pipe | None,
        err: Pipe | None,
        *,
        given: Source | None = None,
        has_input: bool = False,
    ) -> None:
        """Follow a command that was started."""
        self.out, self.err = out, err
        self.has_input = has_input
        self._command = command
        self._execution = execution
        self._is_input_closed = False
        self._written = 0
        # What two write at once would have the same place in the input, and one of it would be lost.
        self._writing = asyncio.Lock()
        self._giving: asyncio.Task[None] | None = None
        self.loop = asyncio.get_running_loop()
        self._reading: asyncio.Task[ExitStatus] = _begin(asyncio.create_task(self._read(given)))

    async def _read(self, given: Source | None) -> ExitStatus:
        try:
            ended = await self._execution.follow(given)
            await self._command.end()
            return ended
        finally:
            for pipe in self._pipes:
                pipe.close()

    @property
    def _pipes(self) -> list[Pipe]:
        return [pipe for pipe in (self.out, self.err) if pipe]

    @property
    def is_over(self) -> bool:
        """Whether the command has ended, or cannot be followed any more."""
        return self._reading.done()

    def status(self) -> int:
        """Give the exit status of a command that has ended, or raise why there is none."""
        code = self._command.status(self._reading.result())
        check_whole(self._execution, code)
        return code

    @property
    def returncode(self) -> int | None:
        """The exit status, if there is one yet."""
        if not self.is_over:
            self._widen()
            return None
        with suppress(Exception, asyncio.CancelledError):
            return self._command.status(self._reading.result())
        return None

    def poll(self) -> int | None:
        """Give the exit status if the command has ended. Raises an error where it never will."""
        if self.is_over:
            return self.status()
        self._execution.check_held()
        self._widen()
        return None

    def _widen(self) -> None:
        """Take all output: who asks for the end is not reading."""
        for pipe in self._pipes:
            pipe.widen()

    async def wait(self, timeout: float | None) -> int:
        """Wait for the end."""
        self._widen()
        await self._execution.while_held(asyncio.wait({self._reading}, timeout=timeout))
        if not self.is_over:
            unread = (pipe.unread if pipe else None for pipe in (self.out, self.err))
            raise subprocess.TimeoutExpired(self._command.args, timeout or 0, *unread)
        return self.status()

    async def complete(self, data: bytes, timeout: float | None) -> None:
        """Write the last input, and wait for the end. All output can be read then without waiting."""
        if data and not self.has_input:
            raise ValueError("the command was not started with stdin=subprocess.PIPE")
        if data and self._giving:
            raise ValueError("input was already provided")
        if self.has_input and not self._giving:
            self._giving = _begin(asyncio.create_task(self._give_last(data)))
        await self.wait(timeout)

    async def _give_last(self, data: bytes) -> None:
        # A command that does not read all its input may end well.
        with suppress(BrokenPipeError):
            await self.give(data, end=True)

    async def give(self, data: bytes, *, end: bool) -> None:
        """Write input, and close it with `end`."""
        if not self.has_input:
            raise ValueError("the command was not started with stdin=subprocess.PIPE")
        async with self._writing:
            if data and self._is_input_closed:
                # The agent would take nothing more, and be asked for ever.
                raise BrokenPipeError(errno.EPIPE, "the command's input was closed")
            self._is_input_closed = self._is_input_closed or end
            writing = asyncio.create_task(self._execution.write(data, end=end))
            try:
                waiting = asyncio.wait({writing, self._reading}, return_when=asyncio.FIRST_COMPLETED)
                await self._execution.while_held(waiting)
                if writing.done():
                    writing.result()
                elif not self._has_read(self._written + len(data)):
                    raise BrokenPipeError(errno.EPIPE, "the command has ended")
                self._written += len(data)
            finally:
                writing.cancel()

    def _has_read(self, size: int) -> bool:
        """Say whether a command that has ended read so much: it may end by what it reads, before the agent answers."""
        with suppress(Exception, asyncio.CancelledError):
            ended = self._reading.result()
            return ended.HasField("stdin_bytes") and ended.stdin_bytes >= size
        return False

    async def take(self, pipe: Pipe, size: int) -> bytes:
        """Read output; nothing at its end. Output that is not whole has an error there."""
        for other in self._pipes:
            if other is not pipe:
                other.widen(AHEAD_OF_OTHER)
        data = await self._execution.while_held(pipe.read(size))
        if not data and not pipe.is_left:
            await asyncio.wait({self._reading})
            if not self._reading.cancelled():
                self.status()
        return data

    async def leave(self, pipe: Pipe) -> None:
        """Read no further. A command that writes on is ended by SIGPIPE, as in a pipeline."""
        pipe.is_left = True
        pipe.close()
        await self._execution.deliver_signal(
            SIGPIPE, self._reading, close_stdout=pipe is self.out, close_stderr=pipe is self.err
        )

    async def signal(self, number: int) -> None:
        """Send a signal, unless the command has ended."""
        await self._execution.deliver_signal(worker_number(number), self._reading)

    async def end(self, *, wait_for_agent: bool) -> None:
        """End the command. Without `wait_for_agent`, give up soon if the agent is unreachable."""
        for pipe in self._pipes:
            # Nobody reads on, and a full pipe would hold the command up.
            pipe.is_left = True
            pipe.close()
        for number in (SIGTERM, SIGKILL):
            if not self.is_over:
                if wait_for_agent:
                    # If the retries run out for the first signal, they are not repeated for the second.
                    wait_for_agent = await self._execution.deliver_signal(number, self._reading)
                else:
                    await self._execution.signal(number)
                await asyncio.wait({self._reading}, timeout=AT_END)
        self._reading.cancel()


class Process:
    """A command that runs on the worker, much like a `subprocess.Popen`.

    Use it in a `with` block: at its end the command is ended if it still runs. Iterate over it to read its output by lines,
    if it was started with `stdout=subprocess.PIPE`.
    """

    def __init__(self, running: Running, args: Args, text: Text | None, bufsize: int | None) -> None:
        """Made by `start` of a worker."""
        self.args = args
        self.running, self.text, self.bufsize = running, text, -1 if bufsize is None else bufsize
        self.stdout = Reader(running, running.out, text) if running.out else None
        self.stderr = Reader(running, running.err, text) if running.err else None
        self.stdin = Writer(running, text) if running.has_input else None

    def __repr__(self) -> str:
        return f"<process {self.args!r}: {'running' if self.returncode is None else self.returncode}>"

    @property
    def returncode(self) -> int | None:
        """The exit status, negative for a signal; None while the command runs, or if its end is not known."""
        return self.running.returncode

    @property
    def pid(self) -> int:
        """Raise an error: a number of the worker's would mean another process here."""
        raise AttributeError("the process runs on the worker: signal it with `send_signal`")

    def poll(self) -> int | None:
        """Give the exit status if the command has ended, else None."""
        return self.running.poll()

    async def wait(self, timeout: float | None = None) -> int:
        """Wait for the command's end, and give its exit status.

        `subprocess.TimeoutExpired` says that it still runs after so many seconds.
        """
        return await self.running.wait(timeout)

    async def communicate(self, input: str | bytes | None = None, timeout: float | None = None) -> tuple[Any, Any]:  # noqa: A002
        """Write all input, wait for the end, and give what standard output and standard error have, where they are pipes.

        After `subprocess.TimeoutExpired` call it again: no output is lost.
        """
        await self.running.complete(to_bytes(input, self.text), timeout)
        return self.stdout and await self.stdout.read(), self.stderr and await self.stderr.read()

    async def write(self, data: str | bytes) -> None:
        """Write to the command's standard input, if it was started with `stdin=subprocess.PIPE`."""
        await self.running.give(to_bytes(data, self.text), end=False)

    async def close_input(self) -> None:
        """End the command's standard input."""
        await self.running.give(b"", end=True)

    async def readline(self) -> str | bytes:
        """Read the next line of standard output; an empty one at its end."""
        if self.stdout is None:
            raise ValueError("the command was not started with stdout=subprocess.PIPE")
        line: str | bytes = await self.stdout.readline()
        return line

    def send_signal(self, signal: int) -> "asyncio.Task[None]":
        """Send a signal to the command and to what it started. One that has ended gets none.

        It is sent also where nobody awaits this, as with `asyncio.subprocess`.
        """
        return _begin(self.running.loop.create_task(self.running.signal(signal)))

    def terminate(self) -> "asyncio.Task[None]":
        """Ask the command to end."""
        return self.send_signal(SIGTERM)

    def kill(self) -> "asyncio.Task[None]":
        """End the command at once."""
        return self.send_signal(SIGKILL)

    def __aiter__(self) -> "Process":
        """Iterate over the lines of standard output."""
        return self

    async def __anext__(self) -> str | bytes:
        """Read the next line."""
        if line := await self.readline():
            return line
        raise StopAsyncIteration

    async def __aenter__(self) -> "Process":
        """Use the command until the end of the block."""
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, raised: BaseException | None, trace: TracebackType | None
    ) -> None:
        """End the command."""
        if _fork.is_forked_child():
            return
        is_interrupted = isinstance(raised, KeyboardInterrupt | SystemExit | asyncio.CancelledError)
        await self.running.end(wait_for_agent=not is_interrupted)


def check_whole(execution: Execution, code: int) -> None:
    """Raise an error if output was lost."""
    if execution.lost:
        message = f"the command ended with status {code}, but {execution.lost} bytes of its output were lost"
        raise Error("OUTPUT_LOST", message, outcome="unknown")
