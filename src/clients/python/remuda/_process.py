"""The asyncio interface to a command that runs in the background on a worker."""

import asyncio
import errno
import subprocess
from collections import deque
from collections.abc import Callable, Coroutine, Iterable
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

# Hide this module's frames in pytest's tracebacks.
__tracebackhide__ = True

# The seconds that a command has to exit after each signal when its `with` block ends.
EXIT_GRACE_PERIOD = 5.0
# The seconds that a signal waits for the input that was written before it. The command may have stopped reading.
QUEUED_INPUT_TIMEOUT = 1.0

# asyncio holds only weak references to tasks, so this set keeps them alive.
_BACKGROUND_TASKS: set[asyncio.Task[Any]] = set()


def _run_in_background(background: "asyncio.Task[Any]") -> "asyncio.Task[Any]":
    """Hold a reference to a task until it is done, and keep asyncio from logging an exception that nobody awaits."""

    def on_done(task: "asyncio.Task[Any]") -> None:
        _BACKGROUND_TASKS.discard(task)
        if not task.cancelled():
            task.exception()

    _BACKGROUND_TASKS.add(background)
    background.add_done_callback(on_done)
    return background


class Reader:
    """A command's standard output or standard error, with an interface like `asyncio.StreamReader`."""

    def __init__(self, running: "RunningCommand", pipe: Pipe, text: TextCodec | None) -> None:
        """Use `Worker.start` to create one."""
        self._running, self._pipe = running, pipe
        self._decoder = text.decoder() if text else None
        self._empty: Any = "" if text else b""
        self._newline: Any = "\n" if text else b"\n"
        # The unread data consists of the earlier chunks, followed by the current chunk from `_position` on.
        self._earlier_chunks: list[Any] = []
        self._chunk, self._position = self._empty, 0

    async def _read_chunk(self) -> bool:
        """Read the next chunk. Return False at the end of the stream."""
        self._earlier_chunks.append(self._chunk[self._position :])
        self._chunk, self._position = self._empty, 0
        while not self._chunk:
            data = await self._running.read_output(self._pipe, CHUNK_SIZE)
            self._chunk = self._decoder.decode(data, final=not data) if self._decoder else data
            if not data:
                break
        return bool(self._chunk)

    def _take_buffered(self, end: int) -> Any:  # noqa: ANN401
        """Remove and return the buffered data up to the index `end` in the current chunk."""
        buffered = self._empty.join((*self._earlier_chunks, self._chunk[self._position : end]))
        self._earlier_chunks.clear()
        self._position = end
        return buffered

    async def readline(self) -> Any:  # noqa: ANN401
        """Read the next line, with no limit on its length. The result is empty at the end of the stream."""
        while not (end := self._chunk.find(self._newline, self._position) + 1):
            if not await self._read_chunk():
                break
        return self._take_buffered(end or len(self._chunk))

    async def read(self, size: int = -1) -> Any:  # noqa: ANN401
        """Read up to `size` bytes or characters as soon as any are available. By default, read to the end of the stream."""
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
        """Stop reading. As in a shell pipeline, the command gets SIGPIPE if it writes more."""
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
    """A command's standard input, with an interface like `asyncio.StreamWriter`."""

    def __init__(self, running: "RunningCommand", text: TextCodec | None) -> None:
        """Use `Worker.start` to create one."""
        self._running, self._text = running, text
        self._input_task: asyncio.Task[None] | None = None
        self._is_closing = False

    def _start_write(self, writing: Coroutine[Any, Any, None]) -> None:
        self._input_task = _run_in_background(asyncio.create_task(writing))

    def write(self, data: str | bytes) -> None:
        """Queue `data` for writing. Use `drain` to wait for it."""
        data = to_bytes(data, self._text)
        if self._is_closing:
            self._start_write(self._running.write_input(data, end=False))
        elif self._running.queue.add(data):
            self._start_write(self._running.write_queued_input())

    def writelines(self, lines: Iterable[str | bytes]) -> None:
        """Queue each item of `lines` for writing."""
        for line in lines:
            self.write(line)

    async def drain(self) -> None:
        """Wait until the queued data has been written. Raise an error if the command no longer reads its input."""
        if self._input_task:
            await asyncio.shield(self._input_task)

    def close(self) -> None:
        """Close the input once the queued data has been written."""
        if not self._is_closing:
            self._is_closing = True
            self._start_write(self._running.write_input(b"", end=True))

    write_eof = close

    def is_closing(self) -> bool:
        """Return whether `close` has been called."""
        return self._is_closing

    async def wait_closed(self) -> None:
        """Wait until the input has been closed on the worker."""
        with suppress(BrokenPipeError):
            await self.drain()


class InputQueue:
    """Collects the input that is written during a call to the agent, so that the next call can send all of it.

    It has no lock, because the garbage collector can flush a file in any thread, at any point.
    """

    def __init__(self) -> None:
        self._pieces: deque[bytes] = deque()
        self._added = 0
        self._taken = 0
        self._has_sender = False

    @property
    def size(self) -> int:
        """The number of queued bytes."""
        return self._added - self._taken

    def add(self, data: bytes) -> bool:
        """Queue `data`. Return whether the caller must start `RunningCommand.write_queued_input`."""
        self._pieces.append(data)
        self._added += len(data)
        if self._has_sender:
            return False
        self._has_sender = True
        return True

    def take(self) -> bytes:
        """Remove and return all queued data."""
        self._has_sender = False
        data = b"".join([self._pieces.popleft() for _ in range(len(self._pieces))])
        self._taken += len(data)
        return data


class RunningCommand:
    """The state of a running command, which both the blocking and the asyncio `Process` use."""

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
        """Start following a command that the agent has started."""
        self.out, self.err = out, err
        self.has_input = has_input
        self._command = command
        self._execution = execution
        self.queue = InputQueue()
        self._queue_sender: asyncio.Task[Any] | None = None
        self._queue_error: Exception | None = None
        self._is_input_closed = False
        self._written = 0
        # Concurrent writes would use the same input offset, and one of them would be lost.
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
        """Whether the command has exited, or following it has failed."""
        return self._reading.done()

    def status(self) -> int:
        """Return the exit status of a finished command. Raise an error if it could not start or its output is incomplete."""
        code = self._command.status(self._reading.result())
        check_output_complete(self._execution, code)
        return code

    @property
    def returncode(self) -> int | None:
        """The exit status, or None if the command is still running or its status is unknown."""
        if not self.is_done:
            self._buffer_all_output()
            return None
        with suppress(Exception, asyncio.CancelledError):
            return self._command.status(self._reading.result())
        return None

    def poll(self) -> int | None:
        """Return the exit status, or None if the command is still running. Raise an error if the lease is lost."""
        if self.is_done:
            return self.status()
        self._execution.check_held()
        self._buffer_all_output()
        return None

    def _buffer_all_output(self) -> None:
        """Lift the pipes' limits. A caller that waits for the exit is not reading, so a full pipe would block it forever."""
        for pipe in self._pipes:
            pipe.raise_limit()

    async def wait(self, timeout: float | None) -> int:
        """Wait for the command to exit, and return its exit status."""
        self._buffer_all_output()
        await self._execution.while_held(asyncio.wait({self._reading}, timeout=timeout), awaits_teardown=True)
        if not self.is_done:
            self._execution.check_held()
            unread = (pipe.unread if pipe else None for pipe in (self.out, self.err))
            raise subprocess.TimeoutExpired(self._command.args, timeout or 0, *unread)
        return self.status()

    async def finish_input_and_wait(self, data: bytes, timeout: float | None) -> None:
        """Write `data`, close the input, and wait for the command to exit. All output is then buffered in the pipes."""
        if data and not self.has_input:
            raise ValueError("the command was not started with stdin=subprocess.PIPE")
        if data and self._input_task:
            raise ValueError("input was already provided")
        if self.has_input and not self._input_task:
            self._input_task = _run_in_background(asyncio.create_task(self._write_last_input(data)))
        await self.wait(timeout)

    async def _write_last_input(self, data: bytes) -> None:
        # A command may succeed without reading all of its input.
        with suppress(BrokenPipeError):
            await self.write_input(data, end=True)

    @property
    def accepts_input(self) -> bool:
        """Whether a write is expected to succeed, so that its caller need not wait for the result."""
        return not (self._queue_error or self._is_input_closed or self.is_done or self._execution.is_lease_over)

    async def write_queued_input(self) -> None:
        """Write everything that is in `queue` once the earlier writes are done."""
        self._queue_sender = asyncio.current_task()
        try:
            await self._write(self.queue.take, end=False)
        except Exception as exc:
            # The command must not get later input, or its end, after a gap.
            self._queue_error = exc
            raise

    async def _wait_for_queued_input(self) -> None:
        if self._queue_sender and not self._queue_sender.done():
            await asyncio.wait({self._queue_sender}, timeout=QUEUED_INPUT_TIMEOUT)

    async def write_input(self, data: bytes, *, end: bool) -> None:
        """Write to standard input. If `end` is set, close it afterwards."""
        if not self.has_input:
            raise ValueError("the command was not started with stdin=subprocess.PIPE")
        await self._write(lambda: data, end=end)

    async def _write(self, take_data: Callable[[], bytes], *, end: bool) -> None:
        async with self._write_lock:
            data = take_data()
            if self._queue_error:
                raise self._queue_error
            if data and self._is_input_closed:
                # The agent would never accept the data, so the write would be retried forever.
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
        """Return whether the finished command read `size` bytes. Input can make it exit before the write is acknowledged."""
        with suppress(Exception, asyncio.CancelledError):
            exit_status = self._reading.result()
            return exit_status.HasField("stdin_bytes") and exit_status.stdin_bytes >= size
        return False

    async def read_output(self, pipe: Pipe, size: int) -> bytes:
        """Read up to `size` bytes. At the end of the stream, return empty bytes, or raise an error as `status` does."""
        for other in self._pipes:
            if other is not pipe:
                other.raise_limit(UNREAD_PIPE_LIMIT)
        data = await self._execution.while_held(pipe.read(size), awaits_teardown=True)
        if not data and not pipe.is_abandoned:
            await asyncio.wait({self._reading})
            if not self._reading.cancelled():
                self.status()
        return data

    async def abandon_output(self, pipe: Pipe) -> None:
        """Stop reading. As in a shell pipeline, the command gets SIGPIPE if it writes more."""
        pipe.is_abandoned = True
        pipe.close()
        await self._execution.deliver_signal(
            SIGPIPE, self._reading, close_stdout=pipe is self.out, close_stderr=pipe is self.err
        )

    async def signal(self, number: int) -> None:
        """Send a signal, unless the command has exited."""
        await self._wait_for_queued_input()
        await self._execution.deliver_signal(worker_number(number), self._reading)

    async def end(self, *, wait_for_agent: bool) -> None:
        """Stop the command with SIGTERM and then SIGKILL. Without `wait_for_agent`, give up soon on an unreachable agent."""
        for pipe in self._pipes:
            # Discard further output, because a full pipe would keep the command from exiting.
            pipe.is_abandoned = True
            pipe.close()
        await self._wait_for_queued_input()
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
    """A command that is running on a worker, with an interface like `subprocess.Popen`.

    Leaving its `with` block stops the command if it is still running. If it was started with `stdout=subprocess.PIPE`,
    iterating over it yields the lines of its output.
    """

    def __init__(self, running: RunningCommand, args: Args, text: TextCodec | None, bufsize: int | None) -> None:
        """Use `Worker.start` to create one."""
        self.args = args
        self.running, self.text, self.bufsize = running, text, -1 if bufsize is None else bufsize
        self.stdout = Reader(running, running.out, text) if running.out else None
        self.stderr = Reader(running, running.err, text) if running.err else None
        self.stdin = Writer(running, text) if running.has_input else None

    def __repr__(self) -> str:
        return f"<process {self.args!r}: {'running' if self.returncode is None else self.returncode}>"

    @property
    def returncode(self) -> int | None:
        """The exit status, which is negative for a signal. None if the command is still running or its status is unknown."""
        return self.running.returncode

    @property
    def pid(self) -> int:
        """Raise `AttributeError`, because a remote process id would refer to an unrelated local process."""
        raise AttributeError("a remote process has no local pid: use `send_signal` to signal it")

    def poll(self) -> int | None:
        """Return the exit status, or None if the command is still running."""
        return self.running.poll()

    async def wait(self, timeout: float | None = None) -> int:
        """Wait for the command to exit, and return its exit status.

        Raise `subprocess.TimeoutExpired` if it is still running after `timeout` seconds.
        """
        return await self.running.wait(timeout)

    async def communicate(self, input: str | bytes | None = None, timeout: float | None = None) -> tuple[Any, Any]:  # noqa: A002
        """Send `input`, wait for the command to exit, and return `(stdout, stderr)`. A stream that is not a pipe is None.

        After `subprocess.TimeoutExpired`, you can call this again without losing output.
        """
        await self.running.finish_input_and_wait(to_bytes(input, self.text), timeout)
        return self.stdout and await self.stdout.read(), self.stderr and await self.stderr.read()

    async def write(self, data: str | bytes) -> None:
        """Write to the command's standard input, if it was started with `stdin=subprocess.PIPE`."""
        await self.running.write_input(to_bytes(data, self.text), end=False)

    async def close_input(self) -> None:
        """Close the command's standard input."""
        await self.running.write_input(b"", end=True)

    async def readline(self) -> str | bytes:
        """Read the next line of standard output. The result is empty at the end of the stream."""
        if self.stdout is None:
            raise ValueError("the command was not started with stdout=subprocess.PIPE")
        line: str | bytes = await self.stdout.readline()
        return line

    def send_signal(self, signal: int) -> "asyncio.Task[None]":
        """Send a signal to the command and the processes that it started. Do nothing if it has exited.

        As with `asyncio.subprocess`, the signal is sent even if you do not await the result.
        """
        return _run_in_background(self.running.loop.create_task(self.running.signal(signal)))

    def terminate(self) -> "asyncio.Task[None]":
        """Send SIGTERM to the command."""
        return self.send_signal(SIGTERM)

    def kill(self) -> "asyncio.Task[None]":
        """Send SIGKILL to the command."""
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
        """Return the process, which is stopped at the end of the block."""
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, raised: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Stop the command if it is still running."""
        if _fork.is_forked_child():
            return
        is_interrupted = isinstance(raised, KeyboardInterrupt | SystemExit | asyncio.CancelledError)
        await self.running.end(wait_for_agent=not is_interrupted)


def check_output_complete(execution: Execution, code: int) -> None:
    """Raise an error if output was lost."""
    if execution.lost:
        message = f"the command ended with status {code}, but {execution.lost} bytes of its output were lost"
        raise Error("OUTPUT_LOST", message, outcome="unknown")
