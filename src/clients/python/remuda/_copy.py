"""Files and folders on their way to a worker and back, as `remuda cp` sends them.

`_files` reads and writes them in a thread of its own; on the worker the agent does the same. An older agent has a script do it.
"""

import asyncio
import os
import subprocess
import sys
from collections.abc import Callable
from typing import Any

from remuda import _script
from remuda._execution import Execution
from remuda._files import Receiver, Report, Sender
from remuda._output import Sink, Taker
from remuda._process import check_whole
from remuda._signals import SIGTERM
from remuda._threads import aside
from remuda.agent.v1.execution_pb2 import ExecuteRequest, ExitStatus, FileCopy, ReceivedFiles, SentFiles

Execute = Callable[[Taker, Taker], Execution]
"""Makes a command of the lease, with these for its output and its errors."""

# A program that no machine has, for agents that know only commands.
NONE = ["/proc/remuda/none"]
# Pieces between the thread and the connection.
PIECES = 3
# Seconds for a thread to remove what it has, once the copy has failed.
REMOVAL = 10.0


class Pieces:
    """The bytes of a copy between the thread that has the files and the task that has the connection."""

    def __init__(self) -> None:
        """Belong to the running loop."""
        self._loop = asyncio.get_running_loop()
        self._queue: asyncio.Queue[bytes] = asyncio.Queue(PIECES)
        self._is_over = False

    async def write(self, data: bytes) -> None:
        """Take bytes for the thread, when there is room for them. Nothing is the end."""
        if not self._is_over:
            await self._queue.put(data)

    async def read(self) -> bytes:
        """Give the next bytes of the thread."""
        return await self._queue.get()

    def put(self, data: bytes) -> None:
        """Do the same in the thread."""
        if self._is_over:
            raise BrokenPipeError
        asyncio.run_coroutine_threadsafe(self._queue.put(data), self._loop).result()

    def get(self) -> bytes:
        """Do the same in the thread."""
        return b"" if self._is_over else asyncio.run_coroutine_threadsafe(self._queue.get(), self._loop).result()

    def close(self) -> None:
        """End the thread's waiting."""
        self._is_over = True
        while not self._queue.empty():
            self._queue.get_nowait()
        self._queue.put_nowait(b"")


async def upload(execute: Execute, source: str, target: str) -> None:
    """Copy to the worker."""
    said = Sink(subprocess.PIPE, sys.stderr)
    execution = execute(Sink(subprocess.DEVNULL, sys.stdout), said)
    files = ReceivedFiles(path=os.fsencode(target or "."))
    request = ExecuteRequest(command=NONE, input=True, copy=FileCopy(receive=files))
    if not (await execution.while_held(execution.start(request))).copies:
        said = Sink(subprocess.PIPE, sys.stderr)
        execution = execute(Sink(subprocess.DEVNULL, sys.stdout), said)
        await execution.while_held(_script.upload(execution, said, source, target))
        return
    await execution.while_held(_upload(execution, said, source))


async def _upload(execution: Execution, said: Sink, source: str) -> None:
    pieces, report = Pieces(), Report()

    def read() -> None:
        try:
            Sender(pieces.put, report).send(source)
        finally:
            pieces.put(b"")

    async def give() -> None:
        while piece := await pieces.read():
            await execution.write(piece)
        await reading
        await execution.write(b"", end=True)

    reading = asyncio.ensure_future(aside(read))
    receiving, sending = asyncio.create_task(execution.read()), asyncio.create_task(give())
    try:
        # A command that ends before its input has failed.
        await _first(receiving, sending)
        if sending.done():
            sending.result()
        _check(await receiving, said, report)
    finally:
        sending.cancel()
        pieces.close()
        if not receiving.done():
            receiving.cancel()
            # It removes what it has.
            await execution.signal(SIGTERM)
        await _end(receiving, sending, reading)


async def download(execute: Execute, source: str, target: str) -> None:
    """Copy from the worker."""
    pieces, said = Pieces(), Sink(subprocess.PIPE, sys.stderr)
    execution = execute(pieces, said)
    request = ExecuteRequest(command=NONE, copy=FileCopy(send=SentFiles(paths=[os.fsencode(source or ".")])))
    if not (await execution.while_held(execution.start(request))).copies:
        arrival, said = _script.Arrival(target, source), Sink(subprocess.PIPE, sys.stderr)
        execution = execute(arrival, said)
        await execution.while_held(_script.download(execution, said, arrival, source))
        return
    await execution.while_held(_download(execution, said, pieces, target))


async def _download(execution: Execution, said: Sink, pieces: Pieces, target: str) -> None:
    report = Report()
    writing = asyncio.ensure_future(aside(Receiver(target, pieces.get, report).receive))
    reading = asyncio.create_task(execution.read())
    try:
        # A thread that ends first has failed, or has the whole copy.
        await _first(reading, writing)
        if writing.done():
            writing.result()
        ended = await reading
        check_whole(execution, 0)
        await pieces.write(b"")
        try:
            await writing
        except EOFError as failed:
            # The worker has said why.
            _check(ended, said, report)
            raise OSError(str(failed)) from None
        _check(ended, said, report)
    finally:
        pieces.close()
        if not reading.done():
            reading.cancel()
            await execution.signal(SIGTERM)
        await _end(reading, writing)


async def _first(*work: asyncio.Future[Any]) -> None:
    await asyncio.wait(work, return_when=asyncio.FIRST_COMPLETED)


async def _end(*work: asyncio.Future[Any]) -> None:
    await asyncio.wait(work, timeout=REMOVAL)


def _check(ended: ExitStatus, said: Sink, report: Report) -> None:
    """Raise an error if any file was not copied."""
    if ended.failure or ended.signal or ended.code:
        words = str(said.result(text=True)).strip().replace("\n", "; ")
        report.fail_as(f"on the worker: {ended.failure or words or f'ended with status {ended.code}'}")
    report.check()
