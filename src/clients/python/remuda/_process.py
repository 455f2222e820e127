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
from remuda._output import CHUNK_SIZE, UNREAD_PIPE_LIMIT, Pipe, Source, TextCodec, to_bytes
from remuda._signals import SIGKILL, SIGPIPE, SIGTERM, worker_number
from remuda.agent.v1.execution_pb2 import ExitStatus
from remuda.errors import Error

# pytest then shows the caller's line, not those of this module.
__tracebackhide__ = True

# Seconds for a command to end when its block does, before it is killed.
EXIT_GRACE_PERIOD = 5.0

# asyncio itself keeps no task alive.
_BACKGROUND_TASKS: set[asyncio.Task[Any]] = set()


def _run_in_background(background: "asyncio.Task[Any]") -> "asyncio.Task[Any]":
    """Keep a task until it has ended. Whoever waits for it is told of its error; that nobody does is no fault."""

    def on_done(task: "asyncio.Task[Any]") -> None:
        _BACKGROUND_TASKS.discard(task)
        if not task.cancelled():
            task.exception()

    _BACKGROUND_TASKS.add(background)
    background.add_done_callback(on_done)
    return background


class Reader:
    """Standard output or standard error of a command. Read it as an `asyncio.StreamReader`, or iterate over its lines."""

    def __init__(self, running: "RunningCommand", pipe: Pipe, text: TextCodec | None) -> None:
        """Made by `start` of a worker."""
        self._running, self._pipe = running, pipe
        self._decoder = text.decoder() if text else None
        self._empty: Any = "" if text else b""
        self._newline: Any = "\n" if text else b"\n"
        # Pieces of a line without its end, and the last piece with the place in it from which on it was not read.
        self._earlier_chunks: list[Any] = []
        self._chunk, self._position = self._empty, 0

    async def _read_chunk(self) -> bool:
        """Read the next piece. Says whether there was one."""
        self._earlier_chunks.append(self._chunk[self._position :])
        self._chunk, self._position = self._empty, 0
        while not self._chunk:
            data = await self._running.read_output(self._pipe, CHUNK_SIZE)
            self._chunk = self._decoder.decode(data, final=not data) if self._decoder else data
            if not data:
                break
        return bool(self._chunk)

    def _take_buffered(self, end: int) -> Any:  # noqa: ANN401
        """Give what was read, up to a place in the last piece."""
        buffered = self._empty.join((*self._earlier_chunks, self._chunk[self._position : end]))
        self._earlier_chunks.clear()
        self._position = end
        return buffered

    async def readline(self) -> Any:  # noqa: ANN401
        """Read the next line, however long it is; an empty one at the end."""
        while not (end := self._chunk.find(self._newline, self._position) + 1):
            if not await self._read_chunk():
                break
        return self._take_buffered(end or len(self._chunk))

    async def read(self, size: int = -1) -> Any:  # noqa: ANN401
        """Read what there is, at most `size`; by default all until the end."""
        while (
            size < 0 or not (self._position < len(self._chunk) or any(self._earlier_chunks))
        ) and await self._read_chunk():
            pass
        buffered = self._take_buffered(len(self._chunk))
        if 0 <= size < len(buffered):
            self._chunk, self._position = buffered, size
            return buffered[:size]
        return buffered

    async def close(self) -> None:
        """Read no further. A command that writes on is ended by SIGPIPE, as in a pipeline."""
        await self._running.abandon_output(self._pipe)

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

    def __init__(self, running: "RunningCommand", text: TextCodec | None) -> None:
        """Made by `start` of a worker."""
        self._running, self._text = running, text
        self._input_task: asyncio.Task[None] | None = None
        self._is_closing = False

    def _start_write(self, data: bytes, *, end: bool) -> None:
        self._input_task = _run_in_background(asyncio.create_task(self._running.write_input(data, end=end)))

    def write(self, data: str | bytes) -> None:
        """Begin to write."""
        self._start_write(to_bytes(data, self._text), end=False)

    def writelines(self, lines: Iterable[str | bytes]) -> None:
        """Begin to write several pieces."""
        for line in lines:
            self.write(line)

    async def drain(self) -> None:
        """Wait until all is written, and raise an error if the command reads no more."""
        if self._input_task:
            await asyncio.shield(self._input_task)

    def close(self) -> None:
        """End the input after what was written."""
        if not self._is_closing:
            self._is_closing = True
            self._start_write(b"", end=True)

    write_eof = close

    def is_closing(self) -> bool:
        """Say whether the input was ended."""
        return self._is_closing

    async def wait_closed(self) -> None:
        """Wait until the end of the input is written."""
        with suppress(BrokenPipeError):
            await self.drain()


class RunningCommand:
    """A running command, as the processes of `remuda` and `remuda.aio` share it."""

    def __init__(  # noqa: PLR0913
        self,
        execution: Execution,
        command: Command,
        out: Pipe | None,
        err: Pipe | None,
        *,
        stdin: Source | None = None,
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
        self._write_lock = asyncio.Lock()
        self._input_task: asyncio.Task[None] | None = None
        self.loop = asyncio.get_running_loop()
        self._reading: asyncio.Task[ExitStatus] = _run_in_background(asyncio.create_task(self._read(stdin)))

    async def _read(self, stdin: Source | None) -> ExitStatus:
        try:
            exit_status = await self._execution.follow(stdin)
            await self._command.end()
            return exit_status
        finally:
            for pipe in self._pipes:
                pipe.close()

    @property
    def _pipes(self) -> list[Pipe]:
        return [pipe for pipe in (self.out, self.err) if pipe]

    @property
    def is_done(self) -> bool:
        """Whether the command has ended, or cannot be followed any more."""
        return self._reading.done()

    def status(self) -> int:
        """Give the exit status of a command that has ended, or raise why there is none."""
        code = self._command.status(self._reading.result())
        check_output_complete(self._execution, code)
        return code

    @property
    def returncode(self) -> int | None:
        """The exit status, if there is one yet."""
        if not self.is_done:
            self._buffer_all_output()
            return None
        with suppress(Exception, asyncio.CancelledError):
            return self._command.status(self._reading.result())
        return None

    def poll(self) -> int | None:
        """Give the exit status if the command has ended. Raises an error where it never will."""
        if self.is_done:
            return self.status()
        self._execution.check_held()
        self._buffer_all_output()
        return None

    def _buffer_all_output(self) -> None:
        """Take all output: who asks for the end is not reading."""
        for pipe in self._pipes:
            pipe.raise_limit()

    async def wait(self, timeout: float | None) -> int:
        """Wait for the end."""
        self._buffer_all_output()
        await self._execution.while_held(asyncio.wait({self._reading}, timeout=timeout))
        if not self.is_done:
            unread = (pipe.unread if pipe else None for pipe in (self.out, self.err))
            raise subprocess.TimeoutExpired(self._command.args, timeout or 0, *unread)
        return self.status()

    async def finish_input_and_wait(self, data: bytes, timeout: float | None) -> None:
        """Write the last input, and wait for the end. All output can be read then without waiting."""
        if data and not self.has_input:
            raise ValueError("the command was not started with stdin=subprocess.PIPE")
        if data and self._input_task:
            raise ValueError("input was already provided")
        if self.has_input and not self._input_task:
            self._input_task = _run_in_background(asyncio.create_task(self._write_last_input(data)))
        await self.wait(timeout)

    async def _write_last_input(self, data: bytes) -> None:
        # A command that does not read all its input may end well.
        with suppress(BrokenPipeError):
            await self.write_input(data, end=True)

    async def write_input(self, data: bytes, *, end: bool) -> None:
        """Write input, and close it with `end`."""
        if not self.has_input:
            raise ValueError("the command was not started with stdin=subprocess.PIPE")
        async with self._write_lock:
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
            exit_status = self._reading.result()
            return exit_status.HasField("stdin_bytes") and exit_status.stdin_bytes >= size
        return False

    async def read_output(self, pipe: Pipe, size: int) -> bytes:
        """Read output; nothing at its end. Output that is not whole has an error there."""
        for other in self._pipes:
            if other is not pipe:
                other.raise_limit(UNREAD_PIPE_LIMIT)
        data = await self._execution.while_held(pipe.read(size))
        if not data and not pipe.is_abandoned:
            await asyncio.wait({self._reading})
            if not self._reading.cancelled():
                self.status()
        return data

    async def abandon_output(self, pipe: Pipe) -> None:
        """Read no further. A command that writes on is ended by SIGPIPE, as in a pipeline."""
        pipe.is_abandoned = True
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
            pipe.is_abandoned = True
            pipe.close()
        for number in (SIGTERM, SIGKILL):
            if not self.is_done:
                if wait_for_agent:
                    # If the retries run out for the first signal, they are not repeated for the second.
                    wait_for_agent = await self._execution.deliver_signal(number, self._reading)
                else:
                    await self._execution.signal(number)
                await asyncio.wait({self._reading}, timeout=EXIT_GRACE_PERIOD)
        self._reading.cancel()


class Process:
    """A command that runs on the worker, much like a `subprocess.Popen`.

    Use it in a `with` block: at its end the command is ended if it still runs. Iterate over it to read its output by lines,
    if it was started with `stdout=subprocess.PIPE`.
    """

    def __init__(self, running: RunningCommand, args: Args, text: TextCodec | None, bufsize: int | None) -> None:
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
        await self.running.finish_input_and_wait(to_bytes(input, self.text), timeout)
        return self.stdout and await self.stdout.read(), self.stderr and await self.stderr.read()

    async def write(self, data: str | bytes) -> None:
        """Write to the command's standard input, if it was started with `stdin=subprocess.PIPE`."""
        await self.running.write_input(to_bytes(data, self.text), end=False)

    async def close_input(self) -> None:
        """End the command's standard input."""
        await self.running.write_input(b"", end=True)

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
        return _run_in_background(self.running.loop.create_task(self.running.signal(signal)))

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


def check_output_complete(execution: Execution, code: int) -> None:
    """Raise an error if output was lost."""
    if execution.lost:
        message = f"the command ended with status {code}, but {execution.lost} bytes of its output were lost"
        raise Error("OUTPUT_LOST", message, outcome="unknown")
