"""Connects a command's input and output to local files, pipes and buffers, in the same way as `subprocess`."""

import asyncio
import codecs
import inspect
import io
import os
import select
import sys
import time
from contextlib import suppress
from dataclasses import dataclass, replace
from subprocess import DEVNULL, PIPE, STDOUT, SubprocessError
from typing import IO, Any, Protocol

from remuda._threads import run_in_thread
from remuda.agent.v1.execution_pb2 import OutputChunk

Redirect = int | IO[Any] | None
"""`subprocess.PIPE`, `subprocess.DEVNULL`, a file object, a file descriptor, or None for the default."""

# The bytes that a pipe buffers before it applies backpressure. The higher limit applies while the caller is reading the
# command's other pipe, which could otherwise deadlock.
PIPE_LIMIT = 1 << 20
UNREAD_PIPE_LIMIT = 64 << 20
# The bytes to read from a file or pipe at a time.
CHUNK_SIZE = 256 << 10
# The seconds before a full non-blocking file is retried, and the milliseconds between checks whether input is still needed.
WRITE_RETRY_DELAY = 0.01
INPUT_POLL_INTERVAL_MS = 200


@dataclass(frozen=True)
class TextCodec:
    """The encoding of a command's streams in text mode. As in `subprocess`, all line endings are read as newlines."""

    encoding: str | None = None
    errors: str | None = None

    def __post_init__(self) -> None:
        """Reject an unknown encoding or error handler now, rather than after the command has run."""
        codecs.lookup(self._encoding)
        codecs.lookup_error(self._errors)

    @property
    def _encoding(self) -> str:
        return self.encoding or "utf-8"

    @property
    def _errors(self) -> str:
        return self.errors or "strict"

    def read(self, file: IO[bytes]) -> io.TextIOWrapper:
        """Wrap a binary file for reading text."""
        return io.TextIOWrapper(file, self._encoding, self._errors)

    def write(self, file: IO[bytes], *, line_buffering: bool) -> io.TextIOWrapper:
        """Wrap a binary file for writing text."""
        return io.TextIOWrapper(file, self._encoding, self._errors, write_through=True, line_buffering=line_buffering)

    def encode(self, text: str) -> bytes:
        """Encode text for the command's input."""
        return text.encode(self._encoding, self._errors)

    def decoder(self) -> io.IncrementalNewlineDecoder:
        """Return an incremental decoder that also translates line endings."""
        return io.IncrementalNewlineDecoder(codecs.getincrementaldecoder(self._encoding)(self._errors), translate=True)


def text_codec(
    *, text: bool | None, universal_newlines: bool | None, encoding: str | None, errors: str | None
) -> TextCodec | None:
    """Return the codec that these arguments of `subprocess` select, or None for binary mode."""
    if None not in (text, universal_newlines) and bool(text) != bool(universal_newlines):
        raise SubprocessError("text and universal_newlines must not have different values")
    return TextCodec(encoding, errors) if text or universal_newlines or encoding or errors else None


def to_bytes(data: str | bytes | None, text: TextCodec | None) -> bytes:
    """Convert a command's input to bytes."""
    return (text or TextCodec()).encode(data) if isinstance(data, str) else data or b""


class OutputWriter(Protocol):
    """A destination for a command's output."""

    async def write(self, data: bytes) -> None:
        """Write `data`, waiting until there is room for it."""


class _Descriptor:
    """A duplicate of a file descriptor. It is closed when the last reference goes, so a thread can still use it safely."""

    def __init__(self, number: int) -> None:
        self.number = os.dup(number)

    def __del__(self) -> None:
        # The attribute is missing if `os.dup` failed.
        with suppress(AttributeError):
            os.close(self.number)


def _descriptor(file: int | IO[Any]) -> _Descriptor | None:
    """Duplicate a file's descriptor. Return None if it has none, or if the object may transform the data, as gzip does."""
    if isinstance(file, int):
        return _Descriptor(file)
    if hasattr(file, "fileno") and not hasattr(file, "write"):
        # Objects such as sockets have a descriptor but no file methods.
        return _Descriptor(file.fileno())
    raw: Any = file.buffer if isinstance(file, io.TextIOWrapper) else file
    if isinstance(raw, io.BufferedReader | io.BufferedWriter | io.BufferedRandom):
        raw = raw.raw
    return _Descriptor(raw.fileno()) if isinstance(raw, io.FileIO) else None


def _unwrap_async_file(file: Any) -> Any:  # noqa: ANN401
    """Return the underlying file of an `aiofiles` or `anyio` wrapper. Return any other object unchanged."""
    wrapped = getattr(file, "wrapped", getattr(file, "_file", None))
    is_wrapper = any(_is_async(file, name) for name in ("read", "write")) and isinstance(wrapped, io.IOBase)
    return wrapped if is_wrapper else file


def _is_async(file: Any, method: str) -> bool:  # noqa: ANN401
    return inspect.iscoroutinefunction(getattr(file, method, None))


class Sink:
    """Captures a command's output, discards it, or writes it to a file.

    As with `subprocess`, the caller may close a real file while the command is still writing to it.
    """

    def __init__(self, target: Redirect, default: IO[Any] | None, text: TextCodec | None = None) -> None:
        """Send output to `target`, or to `default`, such as `sys.stdout`, if `target` is None."""
        if target == STDOUT:
            raise ValueError("subprocess.STDOUT can only be used for stderr")
        self.captured = bytearray() if target == PIPE else None
        self._text = text or TextCodec()
        self._file: IO[Any] | None = None
        self._descriptor: _Descriptor | None = None
        if target is None:
            # The default may be closed or None, which must not fail a command that writes nothing.
            self._file = default
            with suppress(OSError, ValueError):
                self._descriptor = _descriptor(default) if default else None
        elif target not in (PIPE, DEVNULL):
            target = _unwrap_async_file(target)
            self._file = None if isinstance(target, int) else target
            self._descriptor = _descriptor(target)
            if not self._descriptor and (not hasattr(self._file, "write") or _is_async(self._file, "write")):
                raise TypeError(f"output must be a file object, a descriptor, PIPE or DEVNULL, not {target!r}")
        # An object that replaces `sys.stdout` expects text, because that is what `print` writes.
        is_binary = isinstance(self._file, io.RawIOBase | io.BufferedIOBase)
        self._takes_text = isinstance(self._file, io.TextIOBase) or (target is None and not is_binary)
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")

    async def write(self, data: bytes) -> None:
        """Write without blocking the event loop, which must keep renewing leases even if the file is slow."""
        if self.captured is not None:
            self.captured += data
        elif isinstance(self._file, asyncio.StreamWriter):
            self._file.write(data)
            await self._file.drain()
        elif self._descriptor or self._file is not None:
            await run_in_thread(self._write, data)

    def _write(self, data: bytes) -> None:
        # Flush the caller's earlier writes to keep the order. A file that has been closed is already flushed.
        with suppress(ValueError, AttributeError):
            self._file.flush()  # type: ignore[union-attr]
        if self._descriptor:
            write_all(self._descriptor.number, data)
            return
        file: Any = self._file.buffer if isinstance(self._file, io.TextIOWrapper) else self._file
        if isinstance(file, io.RawIOBase):
            # A raw file may accept only part of the data. Custom classes often return None after accepting all of it.
            while data:
                data = data[taken:] if (taken := file.write(data)) is not None else b""
        elif file is not self._file:
            file.write(data)
        else:
            self._write_object(file, data)
        with suppress(AttributeError):
            file.flush()

    def _write_object(self, file: Any, data: bytes) -> None:  # noqa: ANN401
        """Write to a file-like object. If it raises `TypeError`, switch between text and bytes."""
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

    def result(self, *, text: bool, is_partial: bool = False) -> str | bytes | None:
        """Return the captured output, or None if it was not captured. Partial output may end within a character."""
        if self.captured is None:
            return None
        codec = replace(self._text, errors=self._text.errors or "replace") if is_partial else self._text
        return codec.decoder().decode(bytes(self.captured), final=True) if text else bytes(self.captured)


def write_all(descriptor: int, data: bytes) -> None:
    """Write all of `data` to a file descriptor."""
    remaining = memoryview(data)
    while remaining:
        try:
            remaining = remaining[os.write(descriptor, remaining) :]
        except BlockingIOError:
            # The descriptor is non-blocking and full.
            time.sleep(WRITE_RETRY_DELAY)


class Source:
    """Reads a command's input from a file."""

    def __init__(self, file: int | IO[Any], text: TextCodec) -> None:
        """Prepare to read `file`. As in `subprocess`, a real file is read through its descriptor, bypassing its buffer."""
        self._file: Any = _unwrap_async_file(file)
        self._descriptor = _descriptor(self._file)
        if not self._descriptor and not hasattr(file, "read"):
            raise TypeError(f"stdin must be a file object, a descriptor, PIPE or DEVNULL, not {file!r}")
        self._text = text
        self._is_closed = False

    def close(self) -> None:
        """Stop reading, so that later data stays in the file for other readers."""
        self._is_closed = True

    async def read(self) -> bytes:
        """Return the next chunk, or empty bytes at the end of the file."""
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
            # Check again, so that data that arrived after `close` is not consumed.
            if poller.poll(INPUT_POLL_INTERVAL_MS) and not self._is_closed:
                return os.read(number, CHUNK_SIZE)
        return b""


class Pipe:
    """Buffers a command's output until it is read. A full buffer applies backpressure, unless its limit has been raised."""

    def __init__(self) -> None:
        self.is_abandoned = False
        """Whether the reader has closed its end."""
        self._data = bytearray()
        self._limit = PIPE_LIMIT
        self._is_closed = False
        self._changed = asyncio.Event()
        self._loop = asyncio.get_running_loop()

    @property
    def unread(self) -> bytes:
        """The buffered output that has not been read yet."""
        return bytes(self._data)

    async def _wait_for_change(self) -> None:
        self._changed.clear()
        await self._changed.wait()

    async def write(self, data: bytes) -> None:
        """Write `data`, waiting until there is room for it."""
        while len(self._data) >= self._limit and not self._is_closed:
            await self._wait_for_change()
        if not self._is_closed:
            self._data += data
            self._changed.set()

    def raise_limit(self, limit: int = sys.maxsize) -> None:
        """Raise the buffer's limit until the next read. This may be called from any thread."""
        self._limit = max(self._limit, limit)
        with suppress(RuntimeError):
            # If the loop is closed, there is no writer to wake.
            self._loop.call_soon_threadsafe(self._changed.set)

    def close(self) -> None:
        """Discard further writes, because the command has exited or its output is no longer wanted."""
        self._is_closed = True
        self._changed.set()

    async def read(self, size: int = CHUNK_SIZE) -> bytes:
        """Wait for output, and return up to `size` bytes. Return empty bytes at the end."""
        while not self._data and not self._is_closed:
            await self._wait_for_change()
        data = bytes(self._data[:size])
        del self._data[:size]
        self._limit = PIPE_LIMIT
        self._changed.set()
        return data


class Output:
    """Tracks the position in one of a command's output streams, and forwards new data to a writer."""

    def __init__(self, sink: OutputWriter) -> None:
        self.offset = 0
        """The offset up to which output has been received."""
        self.lost = 0
        """The number of bytes that the agent had to discard."""
        self._sink = sink

    async def write_chunk(self, chunk: OutputChunk) -> None:
        """Forward the part of `chunk` that has not been received before."""
        end = chunk.offset + len(chunk.data)
        if end <= self.offset:
            return
        self.lost += max(chunk.offset - self.offset, 0)
        data = chunk.data[max(self.offset - chunk.offset, 0) :]
        self.offset = end
        await self._sink.write(data)
