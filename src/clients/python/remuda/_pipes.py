"""Exposes a command's pipes as blocking file objects, like those of `subprocess.Popen`."""

import io
import os
from contextlib import suppress
from typing import IO, Any

from remuda import _fork
from remuda._loop import LOOP, wait
from remuda._output import CHUNK_SIZE, Pipe, write_all
from remuda._process import Process, RunningCommand
from remuda._threads import EXECUTOR

# Hide this module's frames in pytest's tracebacks.
__tracebackhide__ = True


class _RawReader(io.RawIOBase):
    """A raw file that reads a command's standard output or standard error."""

    def __init__(self, running: RunningCommand, pipe: Pipe) -> None:
        self._running, self._pipe = running, pipe
        self._descriptor: int | None = None

    def readable(self) -> bool:
        return True

    def fileno(self) -> int:
        """Return an OS pipe that carries the output, for use with `select` or a local subprocess."""
        if self.closed:
            raise ValueError("I/O operation on closed file")
        if self._descriptor is None:
            self._descriptor, end = os.pipe()
            EXECUTOR.submit(self._forward, end)
        return self._descriptor

    def _forward(self, end: int) -> None:
        try:
            # Errors are reported when the caller waits for the process.
            with suppress(Exception):
                while data := wait(self._running.read_output(self._pipe, CHUNK_SIZE)):
                    write_all(end, data)
        finally:
            os.close(end)
            LOOP.submit(self._running.abandon_output(self._pipe))

    def readinto(self, buffer: Any) -> int:  # noqa: ANN401
        data = (
            wait(self._running.read_output(self._pipe, len(buffer)))
            if self._descriptor is None
            else os.read(self._descriptor, len(buffer))
        )
        buffer[: len(data)] = data
        return len(data)

    def close(self) -> None:
        if self.closed:
            return
        super().close()
        if self._descriptor is None:
            LOOP.submit(self._running.abandon_output(self._pipe))
        else:
            os.close(self._descriptor)


class _RawWriter(io.RawIOBase):
    """A raw file that writes to a command's standard input."""

    def __init__(self, running: RunningCommand) -> None:
        self._running = running
        self._descriptor: int | None = None

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        """Return an OS pipe that feeds the command's input, for use with a local subprocess."""
        if self.closed:
            raise ValueError("I/O operation on closed file")
        if self._descriptor is None:
            end, self._descriptor = os.pipe()
            EXECUTOR.submit(self._forward, end)
        return self._descriptor

    def _forward(self, end: int) -> None:
        try:
            # If the command stops reading, closing the pipe tells the local writer.
            with suppress(Exception):
                while data := os.read(end, CHUNK_SIZE):
                    wait(self._running.write_input(data, end=False))
        finally:
            os.close(end)
            LOOP.submit(self._running.write_input(b"", end=True))

    def write(self, data: Any) -> int:  # noqa: ANN401
        if self._descriptor is not None:
            return os.write(self._descriptor, data)

        data, queue = bytes(data), self._running.queue
        may_queue = self._running.accepts_input and not (LOOP.has_stopped or _fork.is_forked_child())
        if may_queue and queue.size + len(data) <= CHUNK_SIZE:
            # As with a pipe that has room, the caller does not wait, and an error is raised by a later write.
            if queue.add(data):
                LOOP.submit(self._running.write_queued_input(), finishes_at_exit=True)
            return len(data)

        writing = self._running.write_input(data, end=False)
        if LOOP.is_current_thread or LOOP.has_stopped:
            # The garbage collector can flush the file in the loop's own thread or at exit, where blocking is impossible.
            LOOP.submit(writing)
        else:
            wait(writing)
        return len(data)

    def close(self) -> None:
        if self.closed:
            return
        super().close()
        if self._descriptor is None:
            LOOP.submit(self._running.write_input(b"", end=True))
        else:
            os.close(self._descriptor)


def reader(process: Process, pipe: Pipe | None) -> IO[Any] | None:
    """Return a file that reads from `pipe`, or None if the stream is not a pipe."""
    if pipe is None:
        return None
    raw = _RawReader(process.running, pipe)
    if process.bufsize == 0 and not process.text:
        return raw  # type: ignore[return-value]
    file = io.BufferedReader(raw, CHUNK_SIZE)
    return process.text.read(file) if process.text else file


def writer(process: Process) -> IO[Any] | None:
    """Return a file for the command's input, or None if it is not a pipe. `bufsize` works as in `subprocess.Popen`."""
    if not process.running.has_input:
        return None
    raw, size = _RawWriter(process.running), process.bufsize
    file: Any = io.BufferedWriter(raw, size if size > 1 else io.DEFAULT_BUFFER_SIZE) if size else raw
    if process.text:
        file = process.text.write(file, line_buffering=size == 1)
    # A forked child must not flush input that its parent has buffered.
    return _fork.protect(file)  # type: ignore[no-any-return]
