"""A leased worker as its holder sees it."""

import asyncio
import subprocess
import sys
import uuid
from collections.abc import Mapping
from os import PathLike, fspath
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, NoReturn

from grpc import StatusCode

from remuda import _copy, _fork
from remuda._command import Args, Argument, Command, LocalOptions
from remuda._execution import Execution
from remuda._lease import Lease, log
from remuda._output import Output, OutputWriter, Pipe, Redirect, Sink, Source, TextCodec, text_codec, to_bytes
from remuda._process import Process, RunningCommand, check_output_complete
from remuda._requests import boot_time
from remuda.errors import DEADLINE_PASSED, Error, LeaseLost, Unavailable

if TYPE_CHECKING:
    # It comes with gRPC.
    from typing_extensions import Unpack

# pytest then shows the caller's line, not those of this module.
__tracebackhide__ = True

Outcome = Literal["success", "failure", "broken", "do_not_reuse"]


class Worker:
    """A worker under a lease, which is renewed in the background until the worker is returned.

    Use it in a `with` block: at its end the worker is returned, whatever happened. An exception, or a command that failed,
    is reported as the failure of the job.
    """

    def __init__(self, lease: Lease, labels: Mapping[str, str], annotations: Mapping[str, str]) -> None:
        """Made by `lease` of a client."""
        self.name = lease.worker
        """`pools/{pool}/workers/{worker}`."""
        self.job = lease.job
        """The id of the job that holds the worker."""
        self.epoch = lease.epoch
        """The fencing token: it grows with each lease of the worker, so that other systems can reject a former holder."""
        self.labels = dict(labels)
        self.annotations = dict(annotations)
        self.returned: str | None = None
        """The name of the return, once it has begun."""
        self._lease = lease
        self._has_failed = False
        self._exit_code: int | None = None
        self._has_run = False

    def __repr__(self) -> str:
        return f"<worker {self.name}>"

    def __reduce__(self) -> NoReturn:
        """Refuse to be passed to another process, which could not renew the lease."""
        raise TypeError("a worker can only be used in the process that leased it: pass the client and lease one there")

    def check(self) -> None:
        """Raise an error unless the worker is certainly held. Call it before changes outside the worker.

        `LeaseLost` and `Interrupted` are final, and a worker that was returned raises `LeaseLost` too. `Unavailable` means that
        the lease could not be renewed in time, but may still be valid.
        """
        if self._lease.error:
            raise self._lease.error
        if self._lease.is_over:
            message = f"the lease of {self.name} is no longer held: the worker was returned or given up"
            raise LeaseLost("LEASE_ENDED", message, StatusCode.FAILED_PRECONDITION)
        if boot_time() > self._lease.valid_until:
            message = f"the lease of {self.name} could not be renewed in time, and may have ended"
            raise Unavailable(DEADLINE_PASSED, message, StatusCode.DEADLINE_EXCEEDED)

    def fail(self) -> None:
        """Report the job as failed when the worker is returned."""
        self._has_failed = True

    async def run(  # noqa: PLR0913
        self,
        /,
        args: Args,
        *,
        stdin: Redirect = None,
        input: str | bytes | None = None,  # noqa: A002
        stdout: Redirect = None,
        stderr: Redirect = None,
        capture_output: bool = False,
        shell: bool = False,
        executable: Argument | None = None,
        cwd: Argument | None = None,
        env: Mapping[Any, Any] | None = None,
        umask: int = -1,
        timeout: float | None = None,
        check: bool = False,
        text: bool | None = None,
        universal_newlines: bool | None = None,
        encoding: str | None = None,
        errors: str | None = None,
        **local: "Unpack[LocalOptions]",
    ) -> subprocess.CompletedProcess[Any]:
        """Run a command on the worker, as `subprocess.run` runs one here, with the same arguments, result and exceptions.

        Commands run one after another or beside each other, in the same folder, which is empty at first; `cwd` is one in it.
        `env` is in addition to the worker's own variables. Without `input` or `stdin` standard input is empty. What means
        something only on this machine, such as `preexec_fn`, is refused. `LeaseLost` and `Interrupted` end the wait.
        """
        command = Command(args, shell=shell, executable=executable, cwd=cwd, env=env, umask=umask, local=local)
        codec = text_codec(text=text, universal_newlines=universal_newlines, encoding=encoding, errors=errors)
        if input is not None and stdin is not None:
            raise ValueError("stdin and input arguments may not both be used")
        if capture_output:
            if {stdout, stderr} - {None, subprocess.PIPE}:
                raise ValueError("stdout and stderr arguments may not be used with capture_output")
            stdout = stderr = subprocess.PIPE
        out = Sink(stdout, sys.stdout, codec)
        err = out if stderr == subprocess.STDOUT else Sink(stderr, sys.stderr, codec)
        input_source = _source(stdin, codec) if input is None else to_bytes(input, codec)
        execution = self._prepare_command(command, out, err)
        result = await execution.run(command.request, input_source, timeout)
        await command.end()
        captured = out.result(text=codec is not None), None if err is out else err.result(text=codec is not None)
        if result is None:
            raise subprocess.TimeoutExpired(args, timeout or 0, *captured)
        code = command.status(result)
        self._exit_code = code if code >= 0 else 128 - code
        check_output_complete(execution, code)
        if check and code:
            raise subprocess.CalledProcessError(code, args, *captured)
        return subprocess.CompletedProcess(args, code, *captured)

    async def start(  # noqa: PLR0913
        self,
        /,
        args: Args,
        *,
        stdin: Redirect = None,
        stdout: Redirect = None,
        stderr: Redirect = None,
        shell: bool = False,
        executable: Argument | None = None,
        cwd: Argument | None = None,
        env: Mapping[Any, Any] | None = None,
        umask: int = -1,
        text: bool | None = None,
        universal_newlines: bool | None = None,
        encoding: str | None = None,
        errors: str | None = None,
        **local: "Unpack[LocalOptions]",
    ) -> Process:
        """Start a command on the worker, much as `subprocess.Popen` starts one here, and do other things while it runs.

        The arguments are as with `run`. With `subprocess.PIPE` you write its input, which else is empty, and read its output.
        Who waits or reads is told of a program that does not exist. The end does not count for the outcome of the job.
        """
        command = Command(args, shell=shell, executable=executable, cwd=cwd, env=env, umask=umask, local=local)
        codec = text_codec(text=text, universal_newlines=universal_newlines, encoding=encoding, errors=errors)
        out, err = (
            Pipe() if target == subprocess.PIPE else Sink(target, default, codec)
            for target, default in ((stdout, sys.stdout), (None if stderr == subprocess.STDOUT else stderr, sys.stderr))
        )
        input_source, has_input = _source(stdin, codec), stdin == subprocess.PIPE
        execution = self._prepare_command(command, out, out if stderr == subprocess.STDOUT else err)
        command.request.input = input_source is not None or has_input
        await execution.while_held(execution.start(command.request))
        running = RunningCommand(execution, command, _pipe(out), _pipe(err), stdin=input_source, has_input=has_input)
        return Process(running, args, codec, local.get("bufsize"))

    async def upload(self, source: str | PathLike[str], target: str = ".") -> None:
        """Copy a file or folder of this machine to the worker, as `remuda cp` does.

        The target begins in the folder of the worker's commands. If it is a folder, the copy comes into it. Nothing is changed
        before all has arrived.
        """
        await _copy.upload(self._copy_execution, fspath(source), target)

    async def download(self, source: str, target: str | PathLike[str] = ".") -> None:
        """Copy a file or folder of the worker to this machine, in the same way."""
        await _copy.download(self._copy_execution, source, fspath(target))

    def _copy_execution(self, out: OutputWriter, err: OutputWriter) -> Execution:
        return self._execution(out, err, is_job=False)

    def _prepare_command(self, command: Command, out: OutputWriter, err: OutputWriter) -> Execution:
        """Prepare a command, and say where its output goes."""
        command.request.merge_output = err is out
        filtered = command.wrap_stderr(err)
        return self._execution(filtered if err is out else out, filtered)

    def _execution(self, out: OutputWriter, err: OutputWriter, *, is_job: bool = True) -> Execution:
        """Name a command, unless it is the first one of the job: agents of release 0.1.0 run only that."""
        name = uuid.uuid4().hex if self._has_run or not is_job else None
        self._has_run = self._has_run or is_job
        return Execution(self._lease, (Output(out), Output(err)), name)

    async def give_back(self, outcome: Outcome | None = None) -> str:
        """Return the worker without waiting until it is clean, and give the name of the return.

        `broken` sends the worker to Maintenance, `do_not_reuse` retires it after cleaning. By default the outcome is `failure`
        after `fail` or a command that failed, else `success`. If no command could start because the agent was unreachable, the
        job is by default listed as stopped instead.
        """
        if self.returned is None:
            not_started = outcome is None and self._lease.never_reached_agent
            outcome = outcome or ("failure" if self._has_failed or self._exit_code else "success")
            self.returned = await self._lease.give_back(
                f"JOB_OUTCOME_{outcome.upper()}", self._exit_code, not_started=not_started
            )
        return self.returned

    async def __aenter__(self) -> "Worker":
        """Hold the worker until the end of the block."""
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, raised: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Return the worker. Only the loss of the lease is an error, and only if there is no other."""
        if _fork.is_forked_child():
            return
        # A program that ends well has not failed, nor has a generator whose reader has enough.
        is_success = isinstance(raised, GeneratorExit | None) or (isinstance(raised, SystemExit) and not raised.code)
        self._has_failed = self._has_failed or not is_success
        try:
            await self.give_back()
        except Error as exc:
            if raised is None and isinstance(exc, LeaseLost):
                raise
            log.warning("%s could not be returned and will be freed when its lease expires: %s", self.name, exc)
        finally:
            # Also after an interruption: the lease would be renewed for as long as somebody keeps this object.
            self._lease.is_over = True


class Workers(list[Worker]):
    """Workers that were leased together. At the end of a `with` block all are returned."""

    async def __aenter__(self) -> "Workers":
        """Hold the workers until the end of the block."""
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, raised: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Return the workers, as each does at the end of its own block."""
        if _fork.is_forked_child():
            return
        result = await asyncio.gather(*(each.__aexit__(kind, raised, trace) for each in self), return_exceptions=True)
        for exc in result:
            if exc is not None:
                raise exc


def _source(stdin: Redirect, text: TextCodec | None) -> Source | None:
    """Give the file that a command reads, if it is one."""
    return None if stdin in (None, subprocess.PIPE, subprocess.DEVNULL) else Source(stdin, text or TextCodec())


def _pipe(writer: Pipe | Sink) -> Pipe | None:
    return writer if isinstance(writer, Pipe) else None
