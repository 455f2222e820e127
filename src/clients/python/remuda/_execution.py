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
from remuda._cluster import Cluster, Patience
from remuda._connections import Way, agent_address, check_process
from remuda._lease import Lease, log
from remuda._outage import Outage
from remuda._output import Output, Source
from remuda._signals import SIGKILL, SIGTERM
from remuda._token import is_private
from remuda.agent.v1 import execution_pb2
from remuda.errors import UNREACHABLE, Error, LeaseLost, Unavailable, invalid
from remuda.v1 import lease_pb2

M = TypeVar("M", bound=Message)
T = TypeVar("T")

# Seconds. One call: the agent waits up to 10 s for the command's start.
CALL = 20.0
# The answer to the opening of a stream.
OPEN = 10.0
# An agent that restarts is back by then. The command runs on meanwhile.
OUT_OF_REACH = 60.0
PAUSE_MIN = 0.05
PAUSE_MAX = 1.0
# The question where the agent is; output must not wait for it.
ASK = Patience(2.0, 2.0)
# The timeout for a signal that is sent during cleanup.
SIGNAL = 2.0
# The time that a command has to exit after SIGTERM.
AFTER_SIGNAL = 5.0
# Bytes of input in one call: half of what an agent takes.
INPUT = 512 << 10
# After input that the command has not read; a fast one has soon. Doubled up to the longest pause.
UNREAD = 0.004
# Bytes that are left on the worker until the end of the lease: to remove them takes a call.
LEFT = 64 << 10


class Execution:
    """A command of a lease: the one without an id, which any agent can run, or a further one."""

    def __init__(self, lease: Lease, outputs: tuple[Output, Output], name: str | None) -> None:
        """Start nothing yet. The outputs are standard output and standard error."""
        self._lease = lease
        self._outputs = outputs
        self._started = asyncio.Event()
        self._has_responded = False
        self._given = 0
        self._is_given_known = True
        self._subject: dict[str, Any] = {"lease": lease.proof}
        if name is not None:
            self._subject = {"execution": execution_pb2.NamedExecution(lease=lease.proof, id=name)}

    @property
    def lost(self) -> int:
        """Bytes of output that the agent could not keep."""
        return sum(output.lost for output in self._outputs)

    async def run(
        self, request: execution_pb2.ExecuteRequest, given: bytes | Source | None, timeout: float | None
    ) -> execution_pb2.ExitStatus | None:
        """Run a command to its end. None means that the time was over, and that the command was ended."""
        request.input = given is not None
        work = asyncio.create_task(self._start_and_follow(request, given))
        is_killed = False
        try:
            await self.while_held(asyncio.wait({work}, timeout=timeout))
            if work.done():
                return work.result()
            is_reachable = True
            if await self._wait_for_start(work):
                is_reachable = await self.deliver_signal(SIGTERM, work)
            await asyncio.wait({work}, timeout=AFTER_SIGNAL)
            if is_reachable and self._started.is_set():
                is_killed = await self.deliver_signal(SIGKILL, work)
            return None
        finally:
            if not (work.done() or is_killed or self._lease.trouble) and await self._wait_for_start(work):
                await self.signal(SIGKILL)
            # If the task has failed since the timeout, this also keeps asyncio from logging its exception.
            work.cancel()
            # See `remuda._loop.wait`: its exception knows this frame.
            del work

    async def _wait_for_start(self, work: "asyncio.Task[Any]") -> bool:
        """Wait briefly for the command to start, and return whether it has. An earlier signal would be lost."""
        started = asyncio.create_task(self._started.wait())
        await asyncio.wait({work, started}, timeout=SIGNAL, return_when=asyncio.FIRST_COMPLETED)
        started.cancel()
        return self._started.is_set()

    async def _start_and_follow(
        self, request: execution_pb2.ExecuteRequest, given: bytes | Source | None
    ) -> execution_pb2.ExitStatus:
        await self.start(request)
        return await self.follow(given)

    async def while_held(self, work: Awaitable[T]) -> T:
        """Do something that ends early, with an error, when no command can run under the lease any more."""
        doing = asyncio.ensure_future(work)
        trouble = asyncio.create_task(self._lease.troubled.wait())
        try:
            check_process()
            await asyncio.wait({doing, trouble}, return_when=asyncio.FIRST_COMPLETED)
            if self._lease.trouble and not doing.done():
                raise self._lease.trouble
            return await doing
        finally:
            trouble.cancel()
            if not doing.done():
                doing.cancel()
                await asyncio.wait({doing})
            del doing

    async def is_reached(self) -> bool:
        """Wait until the agent answers, and say whether it did, whatever it said."""
        try:
            await self._call(execution_pb2.GetExecutionRequest(**self._subject), execution_pb2.GetExecutionResponse)
        except Error as failed:
            return not failed.is_passing
        return True

    async def prepare_root(self, request: execution_pb2.PrepareRootRequest) -> execution_pb2.PrepareRootResponse:
        """Ask once for the lease's root, and return the progress of its preparation."""
        return await self._call(request, execution_pb2.PrepareRootResponse, is_secret=request.HasField("login"))

    async def start(self, request: execution_pb2.ExecuteRequest) -> execution_pb2.ExecuteResponse:
        """Start a command."""
        request.MergeFrom(execution_pb2.ExecuteRequest(**self._subject))
        self._lease.has_requested_command = True
        answer = await self._call(request, execution_pb2.ExecuteResponse, on_send=self._lease.record_command_sent)
        self._started.set()
        return answer

    async def follow(self, given: bytes | Source | None) -> execution_pb2.ExitStatus:
        """Stay with a command that was started: write all its input, take its output, and give its end."""
        reading = asyncio.create_task(self.read())
        writing = asyncio.create_task(self._write_all(given))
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
            if isinstance(given, Source):
                given.close()
            for task in (reading, writing):
                task.cancel()
            # See `remuda._loop.wait`: their exceptions know this frame.
            del reading, writing, task

    async def _write_all(self, given: bytes | Source | None) -> None:
        if given is None:
            return
        # Where that fails the command has ended or reads no more, and its status says the rest.
        with suppress(Error):
            while isinstance(given, Source) and (piece := await given.read()):
                await self.write(piece)
            await self.write(b"" if isinstance(given, Source) else given, end=True)

    def check_held(self) -> None:
        """Raise an error if no command can run under the lease any more."""
        if self._lease.trouble:
            raise self._lease.trouble

    async def signal(self, number: int) -> None:
        """Send a signal during cleanup, and give up soon if the agent is unreachable. The return ends the command too."""
        if _fork.is_forked_child():
            return
        request = execution_pb2.SignalExecutionRequest(**self._subject, signal=number)
        with suppress(Error, asyncio.TimeoutError):
            await asyncio.wait_for(self._call(request, execution_pb2.SignalExecutionResponse), SIGNAL)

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
            **self._subject, signal=number, close_stdout=close_stdout, close_stderr=close_stderr
        )
        sending = asyncio.create_task(self._call(request, execution_pb2.SignalExecutionResponse))
        # Once the worker has been returned, cleaning ends the command.
        timeout = SIGNAL if self._lease.is_over else None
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
        outage, pause = None, PAUSE_MIN
        while True:
            stream = None
            try:
                stream = await self._attach()
                outage, pause, self._has_responded = None, PAUSE_MIN, True
                while part := await stream.read():
                    if part.HasField("exit"):
                        _warn_of_oom_kills(self._lease.worker, part.exit)
                        await self._tidy()
                        return part.exit
                    if part.HasField("stdout"):
                        await self._outputs[0].take(part.stdout)
                    if part.HasField("stderr"):
                        await self._outputs[1].take(part.stderr)
            except Error as failed:
                outage = outage or Outage(OUT_OF_REACH)
                if not self._should_retry(outage, failed):
                    raise self._refusal(failed) from None
            finally:
                if stream:
                    stream.close()
            # A stream that ended without an exit belongs to an agent that is stopping.
            pause = await self._find(pause, outage)

    async def _attach(self) -> "_rpc.Stream[execution_pb2.AttachExecutionResponse]":
        stdout, stderr = (output.seen for output in self._outputs)
        request = execution_pb2.AttachExecutionRequest(**self._subject, stdout_offset=stdout, stderr_offset=stderr)
        return await _rpc.Stream.open(await self._agent(), request, execution_pb2.AttachExecutionResponse, OPEN)

    async def _tidy(self) -> None:
        """Give back the space on the worker of what was read."""
        if "execution" in self._subject and self._given + sum(output.seen for output in self._outputs) > LEFT:
            request = execution_pb2.RemoveOutputRequest(**self._subject)
            with suppress(Error):
                await _rpc.send(await self._agent(), request, execution_pb2.RemoveOutputResponse, SIGNAL)

    async def write(self, data: bytes, *, end: bool = False) -> None:
        """Write to the command's input, and close it with `end`. Waits until the agent has taken all."""
        if not self._is_given_known:
            # A part of what was written last may have arrived. Without this it would be taken for the beginning of `data`.
            self._given = await self._write(b"", end=False)
        self._is_given_known = False
        left, pause = memoryview(data), UNREAD
        while True:
            piece = bytes(left[:INPUT])
            is_last = len(piece) == len(left)
            accepted = await self._write(piece, end=end and is_last)
            taken = min(max(accepted - self._given, 0), len(piece))
            self._given += taken
            left = left[taken:]
            if is_last and not left:
                self._is_given_known = True
                return
            if taken:
                pause = UNREAD
            else:
                # The command has not read what it was given.
                await asyncio.sleep(pause)
                pause = min(pause * 2, PAUSE_MAX)

    async def _write(self, piece: bytes, *, end: bool) -> int:
        request = execution_pb2.WriteInputRequest(**self._subject, offset=self._given, data=piece, end=end)
        return (await self._call(request, execution_pb2.WriteInputResponse)).accepted

    async def _call(
        self, request: Message, answer: type[M], *, is_secret: bool = False, on_send: Callable[[], None] | None = None
    ) -> M:
        """Repeat a call until the agent answers. Every call may be repeated."""
        outage, pause = Outage(OUT_OF_REACH), PAUSE_MIN
        while True:
            endpoint = self._lease.execution_endpoint
            if is_secret and endpoint.startswith("http://") and not is_private(agent_address(endpoint)):
                message = f"the agent of {self._lease.worker} has no TLS, so it gets no registry login"
                raise invalid(message)
            try:
                response = await _rpc.send(await self._agent(), request, answer, CALL, on_send=on_send)
            except Error as failed:
                if not self._should_retry(outage, failed):
                    refusal = self._refusal(failed)
                    break
            else:
                self._has_responded = True
                return response
            pause = await self._find(pause, outage)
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

    def _should_retry(self, outage: Outage, failed: Error) -> bool:
        if failed.is_passing:
            _agent.describe_failure(failed, self._lease.worker, self._lease.execution_endpoint)
        return outage.should_retry(failed, has_responded=self._has_responded)

    def _refusal(self, failed: Error) -> Error:
        """Translate the errors whose reason would mislead the caller."""
        if failed.reason == "OUTPUT_NOT_KEPT":
            # A relaying replica checks the proof by listing the job's commands, which fails like this after its end.
            message = f"the lease with epoch {self._lease.epoch} is not the worker's current lease"
            return LeaseLost("STALE_LEASE", message, grpc.StatusCode.FAILED_PRECONDITION, facts=failed.facts)
        # An agent that knows no ids misses the lease, because it is nested in a field that the agent does not know.
        wrong = failed.message.split("; ") if failed.reason == "INVALID_FIELD" else []
        if "execution" in self._subject and any(each.startswith("lease: ") for each in wrong):
            words = (
                f"the agent of {self._lease.worker} runs an earlier release, which supports only one command per lease"
            )
            return Error("AGENT_TOO_OLD", words, grpc.StatusCode.UNIMPLEMENTED)
        return failed

    async def _agent(self) -> Way:
        if self._lease.commands_disabled:
            words = f"{self._lease.worker} can only be leased: its agent has `commands = false`"
            raise Error("COMMANDS_DISABLED", words, grpc.StatusCode.FAILED_PRECONDITION)
        endpoint = self._lease.execution_endpoint
        if not endpoint:
            words = f"the agent of {self._lease.worker} is not connected to the cluster"
            raise Unavailable(UNREACHABLE, words, grpc.StatusCode.UNAVAILABLE)
        return await _agent.connect(self._lease.cluster, self._lease.proof, endpoint)

    async def _find(self, pause: float, outage: Outage | None) -> float:
        """Wait a little, and ask the cluster where the agent is. Gives the next pause."""
        await asyncio.sleep(pause * random.uniform(0.5, 1))
        request = lease_pb2.GetLeaseRequest(worker=self._lease.worker)
        try:
            found = (await self._lease.cluster.ask(request, lease_pb2.GetLeaseResponse, ASK)).answer.lease
        except Error as failed:
            if outage and failed.reason == "LEASE_NOT_FOUND":
                outage.observe(None)
        else:
            is_current = found.epoch == self._lease.epoch
            if is_current:
                self._lease.execution_endpoint = found.execution_endpoint
            if outage:
                outage.observe(found if is_current else None)
        return min(pause * 2, PAUSE_MAX)


async def _wrong_agent_note(cluster: Cluster, worker: str, epoch: int, endpoint: str) -> str:
    """Return an explanation if an agent at a loopback address has denied a lease that the cluster still has.

    The lease names that address as the worker's host sees it, so on another machine it can lead to a different agent.
    """
    address = agent_address(endpoint)
    if not is_private(address):
        return ""
    with suppress(Error):
        request = lease_pb2.GetLeaseRequest(worker=worker)
        found = (await cluster.ask(request, lease_pb2.GetLeaseResponse, ASK)).answer.lease
        if found.epoch == epoch and not found.interrupted:
            return (
                f": the cluster still has this lease, so {address} probably leads to a different agent from this machine;"
                " set `listen` and `advertise` of the worker's agent to an address that clients can reach"
            )
    return ""


def _warn_of_oom_kills(worker: str, ended: execution_pb2.ExitStatus) -> None:
    """Log a warning if the kernel killed any of the job's processes for lack of memory, which no exit status shows."""
    if not ended.HasField("out_of_memory"):
        return
    kills, limit = ended.out_of_memory.kills, ended.out_of_memory.limit_bytes
    cause = "The worker's host, or a container on it, had no memory left"
    if limit:
        cause = f"The job's limit is {limit / 1e6:.1f} MB (the agent's job_memory_bytes)"
    processes = "1 process" if kills == 1 else f"{kills} processes"
    log.warning("out of memory on %s: the kernel killed %s of the job. %s", worker, processes, cause)
