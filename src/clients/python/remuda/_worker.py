"""The asyncio interface to a leased worker."""

import asyncio
import subprocess
import sys
import uuid
from collections.abc import Mapping, Sequence
from os import PathLike, fspath
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, NoReturn

from grpc import StatusCode

from remuda import _copy, _fork
from remuda._command import Args, Argument, Command, LocalOptions
from remuda._execution import Execution
from remuda._lease import Lease, log
from remuda._lease_file import save_lease
from remuda._output import Output, OutputWriter, Pipe, Redirect, Sink, Source, TextCodec, text_codec, to_bytes
from remuda._process import Process, RunningCommand, check_output_complete
from remuda._requests import boot_time
from remuda._timeouts import finish_cleanup
from remuda.errors import DEADLINE_PASSED, Error, LeaseLost, Unavailable

if TYPE_CHECKING:
    # grpcio depends on this package, so it is always installed.
    from typing_extensions import Unpack

# Hide this module's frames in pytest's tracebacks.
__tracebackhide__ = True

Outcome = Literal["success", "failure", "broken", "do_not_reuse"]
DECLARED_OUTCOMES = ("broken", "do_not_reuse")


class Worker:
    """A leased worker. Its lease is renewed in the background until the worker is returned.

    Leaving its `with` block always returns the worker. The job is reported as failed if the block raises an exception or
    the last command fails.
    """

    def __init__(self, lease: Lease, labels: Mapping[str, str], annotations: Mapping[str, str]) -> None:
        """Use `Client.lease` to create one."""
        self.name = lease.worker
        """The worker's full name, in the form `pools/{pool}/workers/{worker}`."""
        self.job = lease.job
        """The id of the job that holds the worker."""
        self.epoch = lease.epoch
        """A fencing token. It increases with each lease of the worker, so that other systems can reject a former holder."""
        self.labels = dict(labels)
        self.annotations = dict(annotations)
        self.returned: str | None = None
        """The name to pass to `Client.wait_return`, or None until the worker has been returned."""
        self._lease = lease
        self._has_failed = False
        self._exit_code: int | None = None
        # A resumed lease may have run its first command in another process.
        self._has_run = lease.has_sent_command
        self._is_detached = False
        # The outcome of a return that may not have reached the cluster.
        self._pending_outcome: Outcome | None = None

    def __repr__(self) -> str:
        return f"<worker {self.name}>"

    def __reduce__(self) -> NoReturn:
        """Refuse to be pickled, because another process could not renew the lease."""
        raise TypeError("a worker can only be used in the process that leased it: pass the client and lease one there")

    def check(self) -> None:
        """Raise an error unless the lease is certainly still held. Call this before changing anything outside the worker.

        `LeaseLost` and `Interrupted` are final, and a worker that was returned raises `LeaseLost` too. `Unavailable`
        means that the lease could not be renewed in time, but may still be valid.
        """
        if self._lease.error:
            raise self._lease.error
        if self._lease.is_over:
            message = (
                f"the lease of {self.name} is no longer held: the worker was returned or detached, or its return failed"
            )
            raise LeaseLost("LEASE_ENDED", message, StatusCode.FAILED_PRECONDITION)
        if boot_time() > self._lease.valid_until:
            message = f"the lease of {self.name} could not be renewed in time, and may have ended"
            raise Unavailable(DEADLINE_PASSED, message, StatusCode.DEADLINE_EXCEEDED)

    def fail(self) -> None:
        """Mark the job as failed. This is reported when the worker is returned."""
        self._has_failed = True

    async def save(self, path: str | PathLike[str]) -> None:
        """Write the lease and its secret to a file, for `Client.resume` or the command line's `--lease-file`.

        This raises `FileExistsError` if the file holds another lease that is still running.
        """
        await save_lease(self._lease, Path(path))

    def detach(self) -> None:
        """Stop renewing the lease, and do not return the worker at the end of a `with` block.

        The lease then expires, unless someone calls `Client.renew_job` or resumes it from a file.
        """
        if self._has_failed:
            log.warning("the failure of job %r is not reported, because %s was detached", self.job, self.name)
        self._is_detached = True
        self._lease.is_over = True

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
        """Run a command on the worker, with the same arguments, result and exceptions as `subprocess.run`.

        Commands can run in sequence or concurrently. They share a working directory, which starts out empty, and `cwd` is
        relative to it. `env` adds to the worker's environment. Standard input is empty unless you pass `input` or
        `stdin`. Arguments that only work locally, such as `preexec_fn`, are rejected. If the lease is lost or the job is
        interrupted, this raises `LeaseLost` or `Interrupted`.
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
        sinks = [out] if err is out else [out, err]
        if result is None:
            partial = (sink.result(text=codec is not None, is_partial=True) for sink in sinks)
            raise subprocess.TimeoutExpired(args, timeout or 0, *partial)
        code = command.status(result)
        self._exit_code = code if code >= 0 else 128 - code
        check_output_complete(execution, code)
        captured = [sink.result(text=codec is not None) for sink in sinks]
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
        """Start a command on the worker without waiting for it, like `subprocess.Popen`.

        The arguments are the same as for `run`. Pass `subprocess.PIPE` to write its input or read its output. If the
        program does not exist, the error is raised when you wait or read. The exit status does not affect the job's
        outcome.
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
        """Copy a local file or directory to the worker, as `remuda cp` does.

        `target` is relative to the job's working directory. If it is an existing directory, the copy is placed inside it.
        The target is not changed until the whole copy has arrived. The files get the present time, in their original order.
        """
        await _copy.upload(self._copy_execution, fspath(source), target)

    async def download(self, source: str, target: str | PathLike[str] = ".") -> None:
        """Copy a file or directory from the worker to this machine, following the same rules as `upload`."""
        await _copy.download(self._copy_execution, source, fspath(target))

    def _copy_execution(self, out: OutputWriter, err: OutputWriter) -> Execution:
        return self._execution(out, err, is_job=False)

    def _prepare_command(self, command: Command, out: OutputWriter, err: OutputWriter) -> Execution:
        """Create the execution for `command`, with its output going to `out` and `err`."""
        command.request.merge_output = err is out
        filtered = command.wrap_stderr(err)
        return self._execution(filtered if err is out else out, filtered)

    def _execution(self, out: OutputWriter, err: OutputWriter, *, is_job: bool = True) -> Execution:
        """Create an execution. The job's first command gets no id, because agents of release 0.1.0 support only that one."""
        name = uuid.uuid4().hex if self._has_run or not is_job else None
        self._has_run = self._has_run or is_job
        return Execution(self._lease, (Output(out), Output(err)), name)

    async def give_back(self, outcome: Outcome | None = None) -> str:
        """Return the worker without waiting for its cleaning. The result is the name to pass to `Client.wait_return`.

        `broken` sends the worker to Maintenance, and `do_not_reuse` retires it after cleaning. The default is `failure`
        if `fail` was called or the last command failed, and otherwise `success`. If no command could start because the
        agent was unreachable, the job is by default listed as stopped instead.

        You can report `broken` or `do_not_reuse` even after the worker was returned. That raises `LeaseLost` once a
        later lease has ended, or if the job had been stopped. If this call raises `Unavailable` or is cancelled, the
        next return repeats such a report.
        """
        return await finish_cleanup(self._give_back(outcome))

    async def _give_back(self, outcome: Outcome | None) -> str:
        is_declaration = outcome in DECLARED_OUTCOMES
        if self.returned is not None and not is_declaration:
            return self.returned

        if outcome is None or (self._pending_outcome in DECLARED_OUTCOMES and not is_declaration):
            outcome = self._pending_outcome
        self._pending_outcome = None if outcome == "success" else outcome

        not_started = outcome is None and self._lease.never_reached_agent
        outcome = outcome or ("failure" if self._has_failed or self._exit_code else "success")
        try:
            self.returned = await self._lease.give_back(
                f"JOB_OUTCOME_{outcome.upper()}",
                self._exit_code,
                not_started=not_started,
                agent_unreachable=not_started and self._lease.has_given_up_on_agent,
            )
        except (Error, ValueError) as exc:
            # An outcome that was rejected must not prevent the next return.
            if not isinstance(exc, Unavailable):
                self._pending_outcome = None
            raise
        return self.returned

    def _is_given_up(self) -> bool:
        """Return whether the program has given up the lease. A lost lease is reported by `__aexit__` instead."""
        if self.returned is not None or self._lease.return_by_job:
            return True
        if self._is_detached or self._lease.cluster.channels.is_closed:
            return boot_time() > self._lease.valid_until
        return self._lease.is_over and self._lease.error is None

    async def __aenter__(self) -> "Worker":
        """Hold the worker until the end of the block. Raise `LeaseLost` if it was already returned."""
        check_entry([self])
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, raised: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Return the worker. Unless an exception is active, raise `LeaseLost` if the lease was lost or may have expired."""
        if _fork.is_forked_child() or self._is_detached:
            return
        # `sys.exit(0)` and closing a generator early raise exceptions, but are not failures.
        is_success = isinstance(raised, GeneratorExit | None) or (isinstance(raised, SystemExit) and not raised.code)
        self._has_failed = self._has_failed or not is_success
        is_first_return = self.returned is None
        left_at = boot_time()
        try:
            await self.give_back()
        except Error as exc:
            if raised is None and isinstance(exc, LeaseLost):
                raise
            # A renewal may have confirmed the lease while the return was failing.
            if raised is None and not self._lease.return_by_job and self._lease.valid_until < left_at:
                message = f"the lease of {self.name} may have expired, and could not be returned: {exc}"
                raise LeaseLost("LEASE_UNCONFIRMED", message, exc.code, exc.outcome) from exc
            log.warning("%s could not be returned and will be freed when its lease expires: %s", self.name, exc)
        finally:
            # Stop renewing even if the return failed or was cancelled. Otherwise the lease would last as long as this object.
            self._lease.is_over = True

        # The return does not always reveal a lost lease. The cluster accepts it from a holder whose token it refuses, and from
        # the former holder of a lease-only worker.
        expected_to_hold = is_first_return and not self._lease.return_by_job
        if raised is None and expected_to_hold and isinstance(self._lease.error, LeaseLost):
            raise self._lease.error


class Workers(list[Worker]):
    """Workers that were leased together. Leaving the `with` block returns all of them."""

    async def __aenter__(self) -> "Workers":
        """Hold the workers until the end of the block. Raise `LeaseLost` if they were all returned."""
        check_entry(self)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, raised: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Return every worker, in the same way as at the end of its own `with` block."""
        if _fork.is_forked_child():
            return
        exits = (worker.__aexit__(kind, raised, trace) for worker in self)
        result = await finish_cleanup(asyncio.gather(*exits, return_exceptions=True))
        for exc in result:
            if exc is not None:
                raise exc


def check_entry(workers: Sequence[Worker]) -> None:
    """Raise `LeaseLost` if a `with` block would hold none of its workers."""
    if workers and all(worker._is_given_up() for worker in workers):  # noqa: SLF001
        message = f"{workers[0].name} was returned, or its lease is no longer renewed: lease a worker again"
        raise LeaseLost("LEASE_ENDED", message, StatusCode.FAILED_PRECONDITION)


def _source(stdin: Redirect, text: TextCodec | None) -> Source | None:
    """Return a source for the command's input, or None if `stdin` is not a file."""
    return None if stdin in (None, subprocess.PIPE, subprocess.DEVNULL) else Source(stdin, text or TextCodec())


def _pipe(writer: Pipe | Sink) -> Pipe | None:
    return writer if isinstance(writer, Pipe) else None
