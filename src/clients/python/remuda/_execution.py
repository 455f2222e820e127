"""Running commands of a lease on its worker, and staying with them: their output, their input and their end.

The worker's agent keeps the output, so a broken stream is opened again at the offsets that were seen, also after the agent was
restarted, whose new endpoint the cluster knows. Input has offsets as well, so bytes that were sent twice arrive once.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, TypeVar

import grpc
from google.protobuf.message import Message

from remuda import _agent, _fork, _rpc
from remuda._cluster import CallOptions, Cluster
from remuda._connections import Link, agent_address, check_process
from remuda._lease import Lease, log
from remuda._outage import Outage
from remuda._output import Output, Source
from remuda._signals import SIGKILL, SIGTERM
from remuda._token import is_loopback
from remuda.agent.v1 import execution_pb2
from remuda.errors import UNREACHABLE, Error, LeaseLost, Unavailable, invalid
from remuda.v1 import lease_pb2

M = TypeVar("M", bound=Message)
T = TypeVar("T")

# Seconds. One call: the agent waits up to 10 s for the command's start.
CALL_TIMEOUT = 20.0
# The answer to the opening of a stream.
OPEN_TIMEOUT = 10.0
# An agent that restarts is back by then. The command runs on meanwhile.
AGENT_OUTAGE_TIMEOUT = 60.0
MIN_RETRY_DELAY = 0.05
MAX_RETRY_DELAY = 1.0
# The question where the agent is; output must not wait for it.
LEASE_LOOKUP_OPTIONS = CallOptions(2.0, 2.0)
# The timeout for a signal that is sent during cleanup.
CLEANUP_TIMEOUT = 2.0
# The time that a command has to exit after SIGTERM.
TERMINATE_GRACE_PERIOD = 5.0
# Bytes of input in one call: half of what an agent takes.
INPUT_CHUNK_SIZE = 512 << 10
# After input that the command has not read; a fast one has soon. Doubled up to the longest pause.
INPUT_RETRY_DELAY = 0.004
# Bytes that are left on the worker until the end of the lease: to remove them takes a call.
OUTPUT_REMOVAL_THRESHOLD = 64 << 10


class Execution:
    """A command of a lease: the one without an id, which any agent can run, or a further one."""

    def __init__(self, lease: Lease, outputs: tuple[Output, Output], name: str | None) -> None:
        """Start nothing yet. The outputs are standard output and standard error."""
        self._lease = lease
        self._outputs = outputs
        self._started = asyncio.Event()
        self._has_responded = False
        self._input_offset = 0
        self._is_input_offset_known = True
        self._identifier: dict[str, Any] = {"lease": lease.proof}
        if name is not None:
            self._identifier = {"execution": execution_pb2.NamedExecution(lease=lease.proof, id=name)}

    @property
    def lost(self) -> int:
        """Bytes of output that the agent could not keep."""
        return sum(output.lost for output in self._outputs)

    async def run(
        self, request: execution_pb2.ExecuteRequest, stdin: bytes | Source | None, timeout: float | None
    ) -> execution_pb2.ExitStatus | None:
        """Run a command to its end. None means that the time was over, and that the command was ended."""
        request.input = stdin is not None
        work = asyncio.create_task(self._start_and_follow(request, stdin))
        is_killed = False
        try:
            await self.while_held(asyncio.wait({work}, timeout=timeout))
            if work.done():
                return work.result()
            is_reachable = True
            if await self._wait_for_start(work):
                is_reachable = await self.deliver_signal(SIGTERM, work)
            await asyncio.wait({work}, timeout=TERMINATE_GRACE_PERIOD)
            if is_reachable and self._started.is_set():
                is_killed = await self.deliver_signal(SIGKILL, work)
            return None
        finally:
            if not (work.done() or is_killed or self._lease.error) and await self._wait_for_start(work):
                await self.signal(SIGKILL)
            # If the task has failed since the timeout, this also keeps asyncio from logging its exception.
            work.cancel()
            # See `remuda._loop.wait`: its exception knows this frame.
            del work

    async def _wait_for_start(self, work: "asyncio.Task[Any]") -> bool:
        """Wait briefly for the command to start, and return whether it has. An earlier signal would be lost."""
        started = asyncio.create_task(self._started.wait())
        await asyncio.wait({work, started}, timeout=CLEANUP_TIMEOUT, return_when=asyncio.FIRST_COMPLETED)
        started.cancel()
        return self._started.is_set()

    async def _start_and_follow(
        self, request: execution_pb2.ExecuteRequest, stdin: bytes | Source | None
    ) -> execution_pb2.ExitStatus:
        await self.start(request)
        return await self.follow(stdin)

    async def while_held(self, work: Awaitable[T]) -> T:
        """Do something that ends early, with an error, when no command can run under the lease any more."""
        task = asyncio.ensure_future(work)
        lease_lost = asyncio.create_task(self._lease.error_event.wait())
        try:
            check_process()
            await asyncio.wait({task, lease_lost}, return_when=asyncio.FIRST_COMPLETED)
            if self._lease.error and not task.done():
                raise self._lease.error
            return await task
        finally:
            lease_lost.cancel()
            if not task.done():
                task.cancel()
                await asyncio.wait({task})
            del task

    async def is_agent_reachable(self) -> bool:
        """Wait until the agent answers, and say whether it did, whatever it said."""
        try:
            await self._call(execution_pb2.GetExecutionRequest(**self._identifier), execution_pb2.GetExecutionResponse)
        except Error as exc:
            return not exc.is_passing
        return True

    async def prepare_root(self, request: execution_pb2.PrepareRootRequest) -> execution_pb2.PrepareRootResponse:
        """Ask once for the lease's root, and return the progress of its preparation."""
        return await self._call(request, execution_pb2.PrepareRootResponse, is_secret=request.HasField("login"))

    async def start(self, request: execution_pb2.ExecuteRequest) -> execution_pb2.ExecuteResponse:
        """Start a command."""
        request.MergeFrom(execution_pb2.ExecuteRequest(**self._identifier))
        self._lease.has_requested_command = True
        response = await self._call(request, execution_pb2.ExecuteResponse, on_send=self._lease.record_command_sent)
        self._started.set()
        return response

    async def follow(self, stdin: bytes | Source | None) -> execution_pb2.ExitStatus:
        """Stay with a command that was started: write all its input, take its output, and give its end."""
        reading = asyncio.create_task(self.read())
        writing = asyncio.create_task(self._write_all(stdin))
        try:
            await asyncio.wait({reading, writing}, return_when=asyncio.FIRST_COMPLETED)
            if writing.done():
                writing.result()
            return await reading
        except Exception:
            # Its input cannot be read, or its output has nowhere to go, such as on a full disk, and nobody waits for it.
            await self.signal(SIGKILL)
            raise
        finally:
            if isinstance(stdin, Source):
                stdin.close()
            for task in (reading, writing):
                task.cancel()
            # See `remuda._loop.wait`: their exceptions know this frame.
            del reading, writing, task

    async def _write_all(self, stdin: bytes | Source | None) -> None:
        if stdin is None:
            return
        # Where that fails the command has ended or reads no more, and its status says the rest.
        with suppress(Error):
            while isinstance(stdin, Source) and (chunk := await stdin.read()):
                await self.write(chunk)
            await self.write(b"" if isinstance(stdin, Source) else stdin, end=True)

    def check_held(self) -> None:
        """Raise an error if no command can run under the lease any more."""
        if self._lease.error:
            raise self._lease.error

    async def signal(self, number: int) -> None:
        """Send a signal during cleanup, and give up soon if the agent is unreachable. The return ends the command too."""
        if _fork.is_forked_child():
            return
        request = execution_pb2.SignalExecutionRequest(**self._identifier, signal=number)
        with suppress(Error, asyncio.TimeoutError):
            await asyncio.wait_for(self._call(request, execution_pb2.SignalExecutionResponse), CLEANUP_TIMEOUT)

    async def deliver_signal(
        self, number: int, following: "asyncio.Task[Any]", *, close_stdout: bool = False, close_stderr: bool = False
    ) -> bool:
        """Send a signal with the usual retries, and return whether the agent accepted it. Never raises `Error`.

        The retries stop early if the lease is lost or `following`, the task that follows the command, ends. With SIGPIPE,
        an output can be closed, so that the command gets the signal when it next writes there.
        """
        if following.done():
            return False
        request = execution_pb2.SignalExecutionRequest(
            **self._identifier, signal=number, close_stdout=close_stdout, close_stderr=close_stderr
        )
        sending = asyncio.create_task(self._call(request, execution_pb2.SignalExecutionResponse))
        # Once the worker has been returned, cleaning ends the command.
        timeout = CLEANUP_TIMEOUT if self._lease.is_over else None
        try:
            with suppress(Error):
                await self.while_held(
                    asyncio.wait({sending, following}, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
                )
                if sending.done():
                    sending.result()
                    return True
            return False
        finally:
            sending.cancel()
            # See `remuda._loop.wait`: their exceptions refer to this frame.
            del sending, following

    async def read(self) -> execution_pb2.ExitStatus:
        """Take the output until the command has ended, and give its end."""
        outage, delay = None, MIN_RETRY_DELAY
        while True:
            stream = None
            try:
                stream = await self._attach()
                outage, delay, self._has_responded = None, MIN_RETRY_DELAY, True
                while part := await stream.read():
                    if part.HasField("exit"):
                        _warn_of_oom_kills(self._lease.worker, part.exit)
                        await self._remove_output()
                        return part.exit
                    if part.HasField("stdout"):
                        await self._outputs[0].write_chunk(part.stdout)
                    if part.HasField("stderr"):
                        await self._outputs[1].write_chunk(part.stderr)
            except Error as exc:
                outage = outage or Outage(AGENT_OUTAGE_TIMEOUT)
                if not self._should_retry(outage, exc):
                    raise self._translate_error(exc) from None
            finally:
                if stream:
                    stream.close()
            # A stream that ended without an exit belongs to an agent that is stopping.
            delay = await self._back_off_and_locate_agent(delay, outage)

    async def _attach(self) -> "_rpc.Stream[execution_pb2.AttachExecutionResponse]":
        stdout, stderr = (output.offset for output in self._outputs)
        request = execution_pb2.AttachExecutionRequest(**self._identifier, stdout_offset=stdout, stderr_offset=stderr)
        return await _rpc.Stream.open(await self._agent(), request, execution_pb2.AttachExecutionResponse, OPEN_TIMEOUT)

    async def _remove_output(self) -> None:
        """Give back the space on the worker of what was read."""
        if (
            "execution" in self._identifier
            and self._input_offset + sum(output.offset for output in self._outputs) > OUTPUT_REMOVAL_THRESHOLD
        ):
            request = execution_pb2.RemoveOutputRequest(**self._identifier)
            with suppress(Error):
                await _rpc.send(await self._agent(), request, execution_pb2.RemoveOutputResponse, CLEANUP_TIMEOUT)

    async def write(self, data: bytes, *, end: bool = False) -> None:
        """Write to the command's input, and close it with `end`. Waits until the agent has taken all."""
        if not self._is_input_offset_known:
            # A part of what was written last may have arrived. Without this it would be taken for the beginning of `data`.
            self._input_offset = await self._write(b"", end=False)
        self._is_input_offset_known = False
        remaining, delay = memoryview(data), INPUT_RETRY_DELAY
        while True:
            chunk = bytes(remaining[:INPUT_CHUNK_SIZE])
            is_last = len(chunk) == len(remaining)
            accepted = await self._write(chunk, end=end and is_last)
            taken = min(max(accepted - self._input_offset, 0), len(chunk))
            self._input_offset += taken
            remaining = remaining[taken:]
            if is_last and not remaining:
                self._is_input_offset_known = True
                return
            if taken:
                delay = INPUT_RETRY_DELAY
            else:
                # The command has not read what it was given.
                await asyncio.sleep(delay)
                delay = min(delay * 2, MAX_RETRY_DELAY)

    async def _write(self, chunk: bytes, *, end: bool) -> int:
        request = execution_pb2.WriteInputRequest(**self._identifier, offset=self._input_offset, data=chunk, end=end)
        return (await self._call(request, execution_pb2.WriteInputResponse)).accepted

    async def _call(
        self,
        request: Message,
        response_type: type[M],
        *,
        is_secret: bool = False,
        on_send: Callable[[], None] | None = None,
    ) -> M:
        """Repeat a call until the agent answers. Every call may be repeated."""
        outage, delay = Outage(AGENT_OUTAGE_TIMEOUT), MIN_RETRY_DELAY
        while True:
            endpoint = self._lease.execution_endpoint
            if is_secret and endpoint.startswith("http://") and not is_loopback(agent_address(endpoint)):
                message = f"the agent of {self._lease.worker} has no TLS, so it gets no registry login"
                raise invalid(message)
            try:
                response = await _rpc.send(await self._agent(), request, response_type, CALL_TIMEOUT, on_send=on_send)
            except Error as exc:
                if not self._should_retry(outage, exc):
                    refusal = self._translate_error(exc)
                    break
            else:
                self._has_responded = True
                return response
            delay = await self._back_off_and_locate_agent(delay, outage)
        # This is outside the handler, and `refusal` is deleted, so that no reference cycle keeps the caller's worker renewed.
        try:
            if refusal.reason in ("STALE_LEASE", "WORKER_NOT_FOUND"):
                lease = self._lease
                refusal.message += await _wrong_agent_note(
                    lease.cluster, lease.worker, lease.epoch, lease.execution_endpoint
                )
            raise refusal from None
        finally:
            del refusal

    def _should_retry(self, outage: Outage, exc: Error) -> bool:
        if exc.is_passing:
            _agent.describe_failure(exc, self._lease.worker, self._lease.execution_endpoint)
        return outage.should_retry(exc, has_responded=self._has_responded)

    def _translate_error(self, exc: Error) -> Error:
        """Translate the errors whose reason would mislead the caller."""
        if exc.reason == "OUTPUT_NOT_KEPT":
            # A relaying replica checks the proof by listing the job's commands, which fails like this after its end.
            message = f"the lease with epoch {self._lease.epoch} is not the worker's current lease"
            return LeaseLost("STALE_LEASE", message, grpc.StatusCode.FAILED_PRECONDITION, facts=exc.facts)
        # An agent that knows no ids misses the lease, because it is nested in a field that the agent does not know.
        violations = exc.message.split("; ") if exc.reason == "INVALID_FIELD" else []
        if "execution" in self._identifier and any(each.startswith("lease: ") for each in violations):
            message = (
                f"the agent of {self._lease.worker} runs an earlier release, which supports only one command per lease"
            )
            return Error("AGENT_TOO_OLD", message, grpc.StatusCode.UNIMPLEMENTED)
        return exc

    async def _agent(self) -> Link:
        if self._lease.commands_disabled:
            message = f"{self._lease.worker} can only be leased: its agent has `commands = false`"
            raise Error("COMMANDS_DISABLED", message, grpc.StatusCode.FAILED_PRECONDITION)
        endpoint = self._lease.execution_endpoint
        if not endpoint:
            message = f"the agent of {self._lease.worker} is not connected to the cluster"
            raise Unavailable(UNREACHABLE, message, grpc.StatusCode.UNAVAILABLE)
        return await _agent.connect(self._lease.cluster, self._lease.proof, endpoint)

    async def _back_off_and_locate_agent(self, delay: float, outage: Outage | None) -> float:
        """Wait a little, and ask the cluster where the agent is. Gives the next pause."""
        await asyncio.sleep(delay * random.uniform(0.5, 1))
        request = lease_pb2.GetLeaseRequest(worker=self._lease.worker)
        try:
            found = (
                await self._lease.cluster.call(request, lease_pb2.GetLeaseResponse, LEASE_LOOKUP_OPTIONS)
            ).response.lease
        except Error as exc:
            if outage and exc.reason == "LEASE_NOT_FOUND":
                outage.observe(None)
        else:
            is_current = found.epoch == self._lease.epoch
            if is_current:
                self._lease.execution_endpoint = found.execution_endpoint
            if outage:
                outage.observe(found if is_current else None)
        return min(delay * 2, MAX_RETRY_DELAY)


async def _wrong_agent_note(cluster: Cluster, worker: str, epoch: int, endpoint: str) -> str:
    """Return an explanation if an agent at a loopback address has denied a lease that the cluster still has.

    The lease names that address as the worker's host sees it, so on another machine it can lead to a different agent.
    """
    address = agent_address(endpoint)
    if not is_loopback(address):
        return ""
    with suppress(Error):
        request = lease_pb2.GetLeaseRequest(worker=worker)
        found = (await cluster.call(request, lease_pb2.GetLeaseResponse, LEASE_LOOKUP_OPTIONS)).response.lease
        if found.epoch == epoch and not found.interrupted:
            return (
                f": the cluster still has this lease, so {address} probably leads to a different agent from this machine;"
                " set `listen` and `advertise` of the worker's agent to an address that clients can reach"
            )
    return ""


def _warn_of_oom_kills(worker: str, exit_status: execution_pb2.ExitStatus) -> None:
    """Log a warning if the kernel killed any of the job's processes for lack of memory, which no exit status shows."""
    if not exit_status.HasField("out_of_memory"):
        return
    kills, limit = exit_status.out_of_memory.kills, exit_status.out_of_memory.limit_bytes
    cause = "The worker's host, or a container on it, had no memory left"
    if limit:
        cause = f"The job's limit is {limit / 1e6:.1f} MB (the agent's job_memory_bytes)"
    processes = "1 process" if kills == 1 else f"{kills} processes"
    log.warning("out of memory on %s: the kernel killed %s of the job. %s", worker, processes, cause)
