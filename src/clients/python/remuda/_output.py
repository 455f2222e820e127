"""What a command reads and writes: it is kept, dropped, passed on as it comes, or a file's, as with `subprocess`."""

import asyncio
import codecs
import inspect
import io
import os
import select
import sys
import time
from contextlib import suppress
from dataclasses import dataclass
from subprocess import DEVNULL, PIPE, STDOUT, SubprocessError
from typing import IO, Any, Protocol

from remuda._threads import run_in_thread
from remuda.agent.v1.execution_pb2 import OutputChunk

Redirect = int | IO[Any] | None
"""`subprocess.PIPE`, `subprocess.DEVNULL`, a file, its descriptor, or None for this process's own output."""

# Bytes that wait in a pipe before the command is held up; and where its reader waits for the other pipe.
PIPE_LIMIT = 1 << 20
UNREAD_PIPE_LIMIT = 64 << 20
# Bytes of a file that are read at once.
CHUNK_SIZE = 256 << 10
# Seconds before a file that had no room is tried again, and milliseconds between two looks whether it is read in vain.
WRITE_RETRY_DELAY = 0.01
INPUT_POLL_INTERVAL_MS = 200


@dataclass(frozen=True)
class TextCodec:
    """How bytes become text and back. Ends of lines are read as with `subprocess`: each becomes a newline."""

    encoding: str | None = None
    errors: str | None = None

    def __post_init__(self) -> None:
        """Refuse what does not exist before a command runs, not when it has ended."""
        codecs.lookup(self._encoding)
        codecs.lookup_error(self._errors)

    @property
    def _encoding(self) -> str:
        return self.encoding or "utf-8"

    @property
    def _errors(self) -> str:
        return self.errors or ("strict" if self.encoding else "replace")

    def read(self, file: IO[bytes]) -> io.TextIOWrapper:
        """Read a file as text."""
        return io.TextIOWrapper(file, self._encoding, self._errors)

    def write(self, file: IO[bytes], *, line_buffering: bool) -> io.TextIOWrapper:
        """Write text to a file, which may keep some back."""
        errors = self.errors or "strict"
        return io.TextIOWrapper(file, self._encoding, errors, write_through=True, line_buffering=line_buffering)

    def encode(self, text: str) -> bytes:
        """Give what is written for a text."""
        return text.encode(self._encoding, self.errors or "strict")

    def decoder(self) -> io.IncrementalNewlineDecoder:
        """Make a decoder for bytes that come in parts."""
        return io.IncrementalNewlineDecoder(codecs.getincrementaldecoder(self._encoding)(self._errors), translate=True)


def text_codec(
    *, text: bool | None, universal_newlines: bool | None, encoding: str | None, errors: str | None
) -> TextCodec | None:
    """Say from the arguments of `subprocess` how output becomes text, if it does."""
    if None not in (text, universal_newlines) and bool(text) != bool(universal_newlines):
        raise SubprocessError("text and universal_newlines have the same meaning, and contradict each other")
    return TextCodec(encoding, errors) if text or universal_newlines or encoding or errors else None


def to_bytes(data: str | bytes | None, text: TextCodec | None) -> bytes:
    """Encode what a command is to read."""
    return (text or TextCodec()).encode(data) if isinstance(data, str) else data or b""


class OutputWriter(Protocol):
    """What takes output."""

    async def write(self, data: bytes) -> None:
        """Take bytes, when there is room for them."""


class _Descriptor:
    """A descriptor of our own for an open file. It is closed once neither a command nor a thread uses it."""

    def __init__(self, number: int) -> None:
        self.number = os.dup(number)

    def __del__(self) -> None:
        # There is none if it could not be made.
        with suppress(AttributeError):
            os.close(self.number)


def _descriptor(file: int | IO[Any]) -> _Descriptor | None:
    """Give the descriptor behind a file, unless something in between changes what is written, as a compressor does."""
    if isinstance(file, int):
        return _Descriptor(file)
    if hasattr(file, "fileno") and not hasattr(file, "write"):
        # A socket, say.
        return _Descriptor(file.fileno())
    raw: Any = file.buffer if isinstance(file, io.TextIOWrapper) else file
    if isinstance(raw, io.BufferedReader | io.BufferedWriter | io.BufferedRandom):
        raw = raw.raw
    return _Descriptor(raw.fileno()) if isinstance(raw, io.FileIO) else None


def _unwrap_async_file(file: Any) -> Any:  # noqa: ANN401
    """Give the file itself where an asynchronous one, of `aiofiles` or `anyio`, stands for it."""
    wrapped = getattr(file, "wrapped", getattr(file, "_file", None))
    is_wrapper = any(_is_async(file, name) for name in ("read", "write")) and isinstance(wrapped, io.IOBase)
    return wrapped if is_wrapper else file


def _is_async(file: Any, method: str) -> bool:  # noqa: ANN401
    return inspect.iscoroutinefunction(getattr(file, method, None))


class Sink:
    """Keeps output, drops it, or writes it to a file.

    A file may be closed here while the command goes on, as with `subprocess`.
    """

    def __init__(self, target: Redirect, default: IO[Any] | None, text: TextCodec | None = None) -> None:
        """Take `own`, where `print` writes, if there is no target."""
        if target == STDOUT:
            raise ValueError("subprocess.STDOUT can only be used for stderr")
        self.captured = bytearray() if target == PIPE else None
        self._text = text or TextCodec()
        self._file: IO[Any] | None = None
        self._descriptor: _Descriptor | None = None
        if target is None:
            # It may be closed, or lead nowhere, which matters only to who writes.
            self._file = default
            with suppress(OSError, ValueError):
                self._descriptor = _descriptor(default) if default else None
        elif target not in (PIPE, DEVNULL):
            target = _unwrap_async_file(target)
            self._file = None if isinstance(target, int) else target
            self._descriptor = _descriptor(target)
            if not self._descriptor and (not hasattr(self._file, "write") or _is_async(self._file, "write")):
                raise TypeError(f"output can go to a file, its descriptor, or PIPE or DEVNULL, not to {target!r}")
        # What stands in for `sys.stdout` takes what `print` writes.
        is_binary = isinstance(self._file, io.RawIOBase | io.BufferedIOBase)
        self._takes_text = isinstance(self._file, io.TextIOBase) or (target is None and not is_binary)
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")

    async def write(self, data: bytes) -> None:
        """Write without holding up others: a reader may be slow, and leases must be renewed meanwhile."""
        if self.captured is not None:
            self.captured += data
        elif isinstance(self._file, asyncio.StreamWriter):
            self._file.write(data)
            await self._file.drain()
        elif self._descriptor or self._file is not None:
            await run_in_thread(self._write, data)

    def _write(self, data: bytes) -> None:
        # What was written here before comes first. A file that was closed since has done so.
        with suppress(ValueError, AttributeError):
            self._file.flush()  # type: ignore[union-attr]
        if self._descriptor:
            write_all(self._descriptor.number, data)
            return
        file: Any = self._file.buffer if isinstance(self._file, io.TextIOWrapper) else self._file
        if isinstance(file, io.RawIOBase):
            # It may take a part, and say so by the number alone. A class of the caller's own often gives none.
            while data:
                data = data[taken:] if (taken := file.write(data)) is not None else b""
        elif file is not self._file:
            file.write(data)
        else:
            self._write_object(file, data)
        with suppress(AttributeError):
            file.flush()

    def _write_object(self, file: Any, data: bytes) -> None:  # noqa: ANN401
        """Write to something that may only look like a file, and shows what it takes by refusing the other."""
        if self._takes_text:
            text = self._decoder.decode(data)
            try:
                file.write(text)
            except TypeError:
                self._takes_text = False
            else:
                return
            file.write(data)
            return
        try:
            file.write(data)
        except TypeError:
            file.write(self._decoder.decode(data))
            self._takes_text = True

    def result(self, *, text: bool) -> str | bytes | None:
        """Give what was kept, if anything was to be."""
        if self.captured is None:
            return None
        return self._text.decoder().decode(bytes(self.captured), final=True) if text else bytes(self.captured)


def write_all(descriptor: int, data: bytes) -> None:
    """Write to a descriptor until it has taken all."""
    remaining = memoryview(data)
    while remaining:
        try:
            remaining = remaining[os.write(descriptor, remaining) :]
        except BlockingIOError:
            # It does not block, and has no room.
            time.sleep(WRITE_RETRY_DELAY)


class Source:
    """A file as the input of a command."""

    def __init__(self, file: int | IO[Any], text: TextCodec) -> None:
        """Read nothing yet. Of a file with a descriptor the command gets what that gives, as with `subprocess`."""
        self._file: Any = _unwrap_async_file(file)
        self._descriptor = _descriptor(self._file)
        if not self._descriptor and not hasattr(file, "read"):
            raise TypeError(f"input can come from a file, its descriptor, or PIPE or DEVNULL, not from {file!r}")
        self._text = text
        self._is_closed = False

    def close(self) -> None:
        """Read no further: what comes later is for others."""
        self._is_closed = True

    async def read(self) -> bytes:
        """Read what there is next; nothing at the end."""
        data = await (self._file.read(CHUNK_SIZE) if _is_async(self._file, "read") else run_in_thread(self._read))
        return to_bytes(data, self._text)

    def _read(self) -> str | bytes:
        if not self._descriptor:
            read: Any = getattr(self._file, "read1", self._file.read)
            return read(CHUNK_SIZE)  # type: ignore[no-any-return]
        number = self._descriptor.number
        if not hasattr(select, "poll"):
            # Windows cannot wait for a pipe without reading it, so one more piece may be consumed after the command ends.
            return os.read(number, CHUNK_SIZE)
        poller = select.poll()
        poller.register(number, select.POLLIN)
        while not self._is_closed:
            # What came when nobody wanted it any more is for others.
            if poller.poll(INPUT_POLL_INTERVAL_MS) and not self._is_closed:
                return os.read(number, CHUNK_SIZE)
        return b""


class Pipe:
    """Keeps output until it is read. Only a reader that is slow holds the command up, not one who waits for something else."""

    def __init__(self) -> None:
        self.is_abandoned = False
        """Whether nobody wants to read on."""
        self._data = bytearray()
        self._limit = PIPE_LIMIT
        self._is_closed = False
        self._changed = asyncio.Event()
        self._loop = asyncio.get_running_loop()

    @property
    def unread(self) -> bytes:
        """What waits to be read."""
        return bytes(self._data)

    async def _wait_for_change(self) -> None:
        self._changed.clear()
        await self._changed.wait()

    async def write(self, data: bytes) -> None:
        """Take bytes, when there is room for them."""
        while len(self._data) >= self._limit and not self._is_closed:
            await self._wait_for_change()
        if not self._is_closed:
            self._data += data
            self._changed.set()

    def raise_limit(self, limit: int = sys.maxsize) -> None:
        """Make room until the next time that somebody reads, also from another thread."""
        self._limit = max(self._limit, limit)
        with suppress(RuntimeError):
            # Without a loop nobody writes.
            self._loop.call_soon_threadsafe(self._changed.set)

    def close(self) -> None:
        """Take nothing more: the command has ended, or its output is not wanted."""
        self._is_closed = True
        self._changed.set()

    async def read(self, size: int = CHUNK_SIZE) -> bytes:
        """Give what there is, once there is something; nothing at the end."""
        while not self._data and not self._is_closed:
            await self._wait_for_change()
        data = bytes(self._data[:size])
        del self._data[:size]
        self._limit = PIPE_LIMIT
        self._changed.set()
        return data


class Output:
    """Standard output or standard error of a command, as it arrives."""

    def __init__(self, sink: OutputWriter) -> None:
        self.offset = 0
        """The offset up to which it has arrived."""
        self.lost = 0
        """Bytes that the agent could not keep."""
        self._sink = sink

    async def write_chunk(self, chunk: OutputChunk) -> None:
        """Take what is new in a chunk."""
        end = chunk.offset + len(chunk.data)
        if end <= self.offset:
            return
        self.lost += max(chunk.offset - self.offset, 0)
        data = chunk.data[max(self.offset - chunk.offset, 0) :]
        self.offset = end
        await self._sink.write(data)
