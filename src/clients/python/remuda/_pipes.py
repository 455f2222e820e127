"""The pipes of a command as files of the `io` module, as `subprocess.Popen` has them."""

import io
import os
from contextlib import suppress
from typing import IO, Any

from remuda import _fork
from remuda._loop import LOOP, wait
from remuda._output import PIECE, Pipe, write_all
from remuda._process import Process, Running
from remuda._threads import THREADS

# pytest then shows the caller's line, not those of this module.
__tracebackhide__ = True


class _Reading(io.RawIOBase):
    """What a command writes."""

    def __init__(self, running: Running, pipe: Pipe) -> None:
        self._running, self._pipe = running, pipe
        self._end: int | None = None

    def readable(self) -> bool:
        return True

    def fileno(self) -> int:
        """Make a pipe of the system with the same output, for `select` and for commands of this machine."""
        if self.closed:
            raise ValueError("I/O operation on closed file")
        if self._end is None:
            self._end, end = os.pipe()
            THREADS.submit(self._pass_on, end)
        return self._end

    def _pass_on(self, end: int) -> None:
        try:
            # What has become of the command is told by `wait`.
            with suppress(Exception):
                while data := wait(self._running.take(self._pipe, PIECE)):
                    write_all(end, data)
        finally:
            os.close(end)
            LOOP.begin(self._running.leave(self._pipe))

    def readinto(self, buffer: Any) -> int:  # noqa: ANN401
        data = (
            wait(self._running.take(self._pipe, len(buffer))) if self._end is None else os.read(self._end, len(buffer))
        )
        buffer[: len(data)] = data
        return len(data)

    def close(self) -> None:
        if self.closed:
            return
        super().close()
        if self._end is None:
            LOOP.begin(self._running.leave(self._pipe))
        else:
            os.close(self._end)


class _Writing(io.RawIOBase):
    """What a command reads."""

    def __init__(self, running: Running) -> None:
        self._running = running
        self._end: int | None = None

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        """Make a pipe of the system that leads to the command, for commands of this machine."""
        if self.closed:
            raise ValueError("I/O operation on closed file")
        if self._end is None:
            end, self._end = os.pipe()
            THREADS.submit(self._pass_on, end)
        return self._end

    def _pass_on(self, end: int) -> None:
        try:
            # A command that reads no more closes the pipe.
            with suppress(Exception):
                while data := os.read(end, PIECE):
                    wait(self._running.give(data, end=False))
        finally:
            os.close(end)
            LOOP.begin(self._running.give(b"", end=True))

    def write(self, data: Any) -> int:  # noqa: ANN401
        if self._end is not None:
            return os.write(self._end, data)
        giving = self._running.give(bytes(data), end=False)
        if LOOP.is_here or LOOP.is_over:
            # Python tidies up a file that was not flushed, in whichever thread, and at its end.
            LOOP.begin(giving)
        else:
            wait(giving)
        return len(data)

    def close(self) -> None:
        if self.closed:
            return
        super().close()
        if self._end is None:
            LOOP.begin(self._running.give(b"", end=True))
        else:
            os.close(self._end)


def reader(process: Process, pipe: Pipe | None) -> IO[Any] | None:
    """Make the file that reads a pipe, if there is one."""
    if pipe is None:
        return None
    raw = _Reading(process.running, pipe)
    if process.bufsize == 0 and not process.text:
        return raw  # type: ignore[return-value]
    file = io.BufferedReader(raw, PIECE)
    return process.text.read(file) if process.text else file


def writer(process: Process) -> IO[Any] | None:
    """Make the file that writes to the command, if it reads. `bufsize` means what it does for `subprocess.Popen`."""
    if not process.running.has_input:
        return None
    raw, size = _Writing(process.running), process.bufsize
    file: Any = io.BufferedWriter(raw, size if size > 1 else io.DEFAULT_BUFFER_SIZE) if size else raw
    if process.text:
        file = process.text.write(file, by_lines=size == 1)
    # A forked child must not flush input that its parent has buffered.
    return _fork.protect(file)  # type: ignore[no-any-return]
