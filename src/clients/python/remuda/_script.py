"""Copies with agents of releases that copy no files by themselves: `tar` and a script do it, on both sides.

A copy is a stream: a line with `file` or `folder`, and an archive as `tar` writes and reads it. One side sends it and the other
unpacks it beside the target, which is not touched before all has arrived. The end of a stream says nothing about that, so the
stream to a worker is ended only after its sender has ended well.
"""

import asyncio
import os
import tempfile
import uuid
from asyncio.subprocess import DEVNULL, PIPE, Process
from contextlib import suppress
from importlib.resources import files
from pathlib import Path
from typing import IO, cast

from remuda._execution import INPUT_CHUNK_SIZE, Execution
from remuda._output import Sink
from remuda._process import check_output_complete
from remuda._signals import SIGTERM
from remuda._threads import run_in_thread
from remuda.agent.v1.execution_pb2 import ExecuteRequest, ExitStatus

# Bytes of what a program says about its failure.
MAX_ERROR_BYTES = 4096

# For `sh` on both sides.
SCRIPT = files("remuda").joinpath("copy.sh").read_text()


async def upload(execution: Execution, stderr: Sink, source: str, target: str) -> None:
    """Copy to the worker. What the command there says on standard error is in `said`."""
    command = ["sh", "-c", SCRIPT, "sh", "receive", _safe_path(target), _name(source), uuid.uuid4().hex]
    await execution.start(ExecuteRequest(command=command, input=True))
    receiving, sending = asyncio.create_task(execution.read()), asyncio.create_task(_send(execution, source))
    try:
        # A command that ends before its input has failed.
        await asyncio.wait({receiving, sending}, return_when=asyncio.FIRST_COMPLETED)
        if sending.done():
            sending.result()
        _check(await receiving, stderr)
    finally:
        sending.cancel()
        if not receiving.done():
            receiving.cancel()
            # It removes what it has.
            await execution.signal(SIGTERM)
        await asyncio.wait({receiving, sending})


async def _send(execution: Execution, source: str) -> None:
    with tempfile.TemporaryFile() as stderr:
        sender = await asyncio.create_subprocess_exec(
            "sh",
            "-c",
            SCRIPT,
            "sh",
            "send",
            _safe_path(source),
            stdin=DEVNULL,
            stdout=PIPE,
            stderr=stderr,
            limit=INPUT_CHUNK_SIZE,
        )
        try:
            stream = cast("asyncio.StreamReader", sender.stdout)
            while chunk := await stream.read(INPUT_CHUNK_SIZE):
                await execution.write(chunk)
            await _wait_for_success(sender, stderr)
        finally:
            await _kill(sender)
    await execution.write(b"", end=True)


async def download(execution: Execution, stderr: Sink, incoming: "IncomingCopy", source: str) -> None:
    """Copy from the worker. The command's output goes to `arrival`."""
    has_ended = False
    try:
        await execution.start(ExecuteRequest(command=["sh", "-c", SCRIPT, "sh", "send", _safe_path(source)]))
        exit_status = await execution.read()
        has_ended = True
        _check(exit_status, stderr)
        check_output_complete(execution, 0)
        await incoming.place()
    finally:
        await incoming.close()
        if not has_ended:
            await execution.signal(SIGTERM)


class IncomingCopy:
    """A copy that arrives here."""

    def __init__(self, target: str, source: str) -> None:
        """Touch nothing yet."""
        self._name = _name(source)
        # Absolute, so that no program takes it for an option.
        to = Path(target).absolute()
        is_directory = to.is_dir()
        self._target = to / self._name if is_directory else to
        self._into = "yes" if is_directory else ""
        # Where only the content comes into a folder, the one above it may be somebody else's.
        self._staging = (to if is_directory else to.parent) / f".remuda-{uuid.uuid4().hex}"
        self._kind = b""
        self._tar: Process | None = None
        self._stderr: IO[bytes] = tempfile.TemporaryFile()  # noqa: SIM115

    async def write(self, data: bytes) -> None:
        """Take a part of the stream."""
        if self._tar is None:
            self._kind += data
            if b"\n" not in self._kind:
                return
            self._kind, _, data = self._kind.partition(b"\n")
            await run_in_thread(self._staging.mkdir, 0o700)
            self._tar = await self._run("unpack", PIPE)
        stream = cast("asyncio.StreamWriter", self._tar.stdin)
        try:
            stream.write(data)
            await stream.drain()
        except ConnectionError:
            # It says why.
            await _wait_for_success(self._tar, self._stderr)
            raise

    async def place(self) -> None:
        """Put the copy in its place, once all has arrived."""
        if self._tar is None:
            raise OSError("nothing arrived from the worker")
        cast("asyncio.StreamWriter", self._tar.stdin).close()
        await _wait_for_success(self._tar, self._stderr)
        await _wait_for_success(await self._run("place"), self._stderr)

    async def close(self) -> None:
        """Remove what has not come to its place."""
        if self._tar:
            await _kill(self._tar)
            await (await self._run("remove")).wait()
        self._stderr.close()

    async def _run(self, action: str, stdin: int = DEVNULL) -> Process:
        names = {"part": str(self._staging), "to": str(self._target), "name": self._name, "kind": self._kind.decode()}
        names["into"] = self._into
        return await asyncio.create_subprocess_exec(
            "sh", "-c", SCRIPT, "sh", action, env={**os.environ, **names}, stdin=stdin, stderr=self._stderr
        )


async def _wait_for_success(program: Process, stderr: IO[bytes]) -> None:
    """Wait for a program of this machine, which must end well."""
    if await program.wait():
        stderr.seek(0)
        raise OSError(stderr.read(MAX_ERROR_BYTES).decode(errors="replace").strip() or "the copy could not be written")


async def _kill(program: Process) -> None:
    if program.returncode is None:
        with suppress(ProcessLookupError):
            program.kill()
        await program.wait()


def _check(exit_status: ExitStatus, stderr: Sink) -> None:
    """Raise an error unless the command on the worker has ended well."""
    if exit_status.failure or exit_status.signal or exit_status.code:
        message = (
            exit_status.failure or str(stderr.result(text=True)).strip() or f"ended with status {exit_status.code}"
        )
        raise OSError(f"on the worker: {message}")


def _safe_path(path: str) -> str:
    """Write a path so that no program takes it for an option."""
    return path if path.startswith("/") else f"./{path}"


def _name(path: str) -> str:
    """Say what a copy is called in a folder that it comes into; `.` where only the content is meant."""
    name = path.rstrip("/").rpartition("/")[2]
    return "." if name in ("", ".", "..") else name
