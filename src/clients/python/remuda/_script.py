"""Copies files with `copy.sh` and `tar`, for agents that are too old to copy files themselves.

The stream consists of a line with `file` or `folder`, followed by a tar archive. The receiver unpacks it next to the
target, and changes the target only after the stream has ended. The receiver cannot tell a truncated stream from a
complete one, so an upload closes its stream only if the sender has succeeded.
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

# The maximum bytes of a local program's standard error to include in an exception.
MAX_ERROR_BYTES = 4096

# The shell script that runs both locally and on the worker.
SCRIPT = files("remuda").joinpath("copy.sh").read_text()


async def upload(execution: Execution, stderr: Sink, source: str, target: str) -> None:
    """Copy to the worker. `stderr` must capture the standard error of `execution`."""
    command = ["sh", "-c", SCRIPT, "sh", "receive", _safe_path(target), _name(source), uuid.uuid4().hex]
    await execution.start(ExecuteRequest(command=command, input=True))
    receiving, sending = asyncio.create_task(execution.read()), asyncio.create_task(_send(execution, source))
    try:
        # If the receiver exits before it has all input, it has failed.
        await asyncio.wait({receiving, sending}, return_when=asyncio.FIRST_COMPLETED)
        if sending.done():
            sending.result()
        _check(await receiving, stderr)
    finally:
        sending.cancel()
        if not receiving.done():
            receiving.cancel()
            # SIGTERM makes the receiver remove its temporary files.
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
    """Copy from the worker. The standard output of `execution` must go to `incoming`."""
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
    """Unpacks a download into a staging directory, and then moves it into place."""

    def __init__(self, target: str, source: str) -> None:
        """Choose the paths, without changing the target yet."""
        self._name = _name(source)
        # Make the path absolute, so that no program mistakes it for an option.
        destination = Path(target).absolute()
        is_directory = destination.is_dir()
        self._target = destination / self._name if is_directory else destination
        self._into = "yes" if is_directory else ""
        # Stage inside an existing target directory, because its parent may not be writable.
        self._staging = (destination if is_directory else destination.parent) / f".remuda-{uuid.uuid4().hex}"
        self._kind = b""
        self._tar: Process | None = None
        self._stderr: IO[bytes] = tempfile.TemporaryFile()  # noqa: SIM115

    async def write(self, data: bytes) -> None:
        """Pass the next chunk of the stream to `tar`."""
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
            # `tar` has exited, so prefer its own error message.
            await _wait_for_success(self._tar, self._stderr)
            raise

    async def place(self) -> None:
        """Finish unpacking, and move the files into place."""
        if self._tar is None:
            raise OSError("nothing arrived from the worker")
        cast("asyncio.StreamWriter", self._tar.stdin).close()
        await _wait_for_success(self._tar, self._stderr)
        await _wait_for_success(await self._run("place"), self._stderr)

    async def close(self) -> None:
        """Stop `tar` and remove the staging directory."""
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
    """Wait for a local process, and raise `OSError` with its standard error if it fails."""
    if await program.wait():
        stderr.seek(0)
        raise OSError(stderr.read(MAX_ERROR_BYTES).decode(errors="replace").strip() or "the copy could not be written")


async def _kill(program: Process) -> None:
    if program.returncode is None:
        with suppress(ProcessLookupError):
            program.kill()
        await program.wait()


def _check(exit_status: ExitStatus, stderr: Sink) -> None:
    """Raise `OSError` unless the command on the worker has succeeded."""
    if exit_status.failure or exit_status.signal or exit_status.code:
        message = (
            exit_status.failure or str(stderr.result(text=True)).strip() or f"ended with status {exit_status.code}"
        )
        raise OSError(f"on the worker: {message}")


def _safe_path(path: str) -> str:
    """Prefix a relative path with `./`, so that no program mistakes it for an option."""
    return path if path.startswith("/") else f"./{path}"


def _name(path: str) -> str:
    """Return the name that `path` gets inside a target directory, or `.` if only its contents are copied."""
    name = path.rstrip("/").rpartition("/")[2]
    return "." if name in ("", ".", "..") else name
