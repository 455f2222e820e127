"""Runs a command on a leased worker, sends its input, and follows its output until it exits.

The agent stores the output, so a broken stream is reopened at the last offsets. That also works after the agent has
restarted, in which case the cluster knows its new endpoint. Input has offsets too, so resending it does not duplicate it.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Literal, TypeVar

import grpc
from google.protobuf.message import Message

from remuda import _agent, _fork, _rpc
from remuda._cluster import CallOptions, Cluster
from remuda._connections import Link, agent_address, check_process
from remuda._lease import Lease, log
from remuda._outage import PROXY_REFUSAL_PERIOD, Outage
from remuda._output import Output, Source
from remuda._signals import SIGKILL, SIGTERM
from remuda._timeouts import wait_for
from remuda._token import is_loopback
from remuda.agent.v1 import execution_pb2
from remuda.errors import TLS_FAILED, UNREACHABLE, Error, LeaseLost, Unavailable, invalid
from remuda.v1 import lease_pb2, pool_pb2

M = TypeVar("M", bound=Message)
T = TypeVar("T")
# What is known about a command when its timeout expires.
_State = Literal["unstarted", "running", "exited", "unreachable"]

# The timeout in seconds for one call. The agent waits up to 10 seconds for a command to start.
CALL_TIMEOUT = 20.0
# The lowest speed for which a large request gets extra time, since many copies may share a narrow link.
MIN_BYTES_PER_SECOND = 4 << 10
# The timeout in seconds for opening the output stream.
OPEN_TIMEOUT = 10.0
MIN_RETRY_DELAY = 0.05
MAX_RETRY_DELAY = 1.0
# The timeouts for looking up the agent's endpoint. They are short, so that an unavailable cluster does not delay output.
LEASE_LOOKUP_OPTIONS = CallOptions(2.0, 2.0)
# The timeout in seconds for a call during cleanup, such as a final signal.
CLEANUP_TIMEOUT = 2.0
# The seconds that a command has to exit after SIGTERM, once its timeout has expired.
TERMINATE_GRACE_PERIOD = 5.0
# The least number of seconds that a job has for its teardown after it was stopped. The pool's `lease.stop_grace` may be longer.
MIN_STOP_GRACE = 5.0
# The maximum bytes of input in one call, which is half of the agent's limit.
INPUT_CHUNK_SIZE = 512 << 10
# The initial delay in seconds when the agent's input buffer is full. It doubles up to MAX_RETRY_DELAY.
INPUT_RETRY_DELAY = 0.004
# Up to this many bytes of a command's input and output stay on the worker until the lease ends, which saves a call.
OUTPUT_REMOVAL_THRESHOLD = 64 << 10


class Execution:
    """One command under a lease. The job's first command has no id, which every agent supports. Later ones have an id."""

    def __init__(self, lease: Lease, outputs: tuple[Output, Output], name: str | None) -> None:
        """Prepare a command without starting it. `outputs` holds its standard output and standard error."""
        self._lease = lease
        self._outputs = outputs
        self._started = asyncio.Event()
        self._started_at = 0.0
        self._has_responded = False
        self._teardown_deadline: float | None = None
        self._input_offset = 0
        self._is_input_offset_known = True
        self._identifier: dict[str, Any] = {"lease": lease.proof}
        if name is not None:
            self._identifier = {"execution": execution_pb2.NamedExecution(lease=lease.proof, id=name)}

    @property
    def lost(self) -> int:
        """The number of output bytes that the agent had to discard."""
        return sum(output.lost for output in self._outputs)

    @property
    def is_lease_over(self) -> bool:
        """Whether the lease is lost or has been given up, or the job was interrupted."""
        return self._lease.is_over or self._lease.error is not None

    async def run(
        self, request: execution_pb2.ExecuteRequest, stdin: bytes | Source | None, timeout: float | None
    ) -> execution_pb2.ExitStatus | None:
        """Run the command until it exits. Return None if it was stopped because `timeout` expired."""
        request.input = stdin is not None
        work = asyncio.create_task(self._start_and_follow(request, stdin))
        is_killed = False
        try:
            await self.while_held(asyncio.wait({work}, timeout=timeout), awaits_teardown=True)
            if work.done():
                return work.result()
            self.check_held()
            running_for = asyncio.get_running_loop().time() - self._started_at if self._started.is_set() else 0.0

            # An outage may only have delayed the result of a command that exited in time, so ask before stopping it.
            state: _State = await self._query_state(work) if await self._wait_for_start(work) else "unstarted"
            is_reachable = state != "unreachable"
            if state == "running":
                is_reachable = await self.deliver_signal(SIGTERM, work)

            await asyncio.wait({work}, timeout=TERMINATE_GRACE_PERIOD)
            if work.done() and not work.exception() and _exited_in_time(work.result(), state, timeout, running_for):
                return work.result()
            if is_reachable and self._started.is_set():
                is_killed = await self.deliver_signal(SIGKILL, work)
            return None
        finally:
            if not (work.done() or is_killed or self._lease.error) and await self._wait_for_start(work):
                await self.signal(SIGKILL)
            # If the task has failed since the timeout, this also keeps asyncio from logging its exception.
            work.cancel()
            # Break the reference cycle through the task's exception. See `remuda._loop.wait`.
            del work

    async def _wait_for_start(self, work: "asyncio.Task[Any]") -> bool:
        """Wait briefly for the command to start, and return whether it has. An earlier signal would be lost."""
        started = asyncio.create_task(self._started.wait())
        await asyncio.wait({work, started}, timeout=CLEANUP_TIMEOUT, return_when=asyncio.FIRST_COMPLETED)
        started.cancel()
        return self._started.is_set()

    async def _query_state(self, following: "asyncio.Task[Any]") -> _State:
        """Ask the agent whether the command is still running. `following` is the task that follows the command."""
        request = execution_pb2.GetExecutionRequest(**self._identifier)
        try:
            response = await self._call_while_following(request, execution_pb2.GetExecutionResponse, following)
        except Error as exc:
            return "unreachable" if exc.is_passing else "running"
        else:
            return "exited" if following.done() or (response and response.HasField("exit")) else "running"
        finally:
            # Break the reference cycle through the task's exception. See `remuda._loop.wait`.
            del following

    async def _start_and_follow(
        self, request: execution_pb2.ExecuteRequest, stdin: bytes | Source | None
    ) -> execution_pb2.ExitStatus:
        await self.start(request)
        return await self.follow(stdin)

    async def while_held(self, work: Awaitable[T], *, awaits_teardown: bool = False) -> T:
        """Await `work`, but cancel it and raise the lease's error if the lease is lost or the job is interrupted.

        With `awaits_teardown`, a command that is being stopped first gets its grace period, in which it may still write.
        """
        task = asyncio.ensure_future(work)
        lease_lost = asyncio.create_task(self._wait_until_lost(awaits_teardown=awaits_teardown))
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

    async def _wait_until_lost(self, *, awaits_teardown: bool) -> None:
        await self._lease.error_event.wait()
        is_stopping = self._started.is_set() and self._lease.error and self._lease.error.reason == "LEASE_ENDED"
        if not (awaits_teardown and is_stopping):
            return

        now = asyncio.get_running_loop().time
        if self._teardown_deadline is None:
            grace = MIN_STOP_GRACE
            with suppress(Error):
                request = pool_pb2.GetPoolRequest(name=self._lease.worker.partition("/workers/")[0])
                found = await self._lease.cluster.call(request, pool_pb2.GetPoolResponse, LEASE_LOOKUP_OPTIONS)
                grace = max(grace, found.response.pool.spec.lease.stop_grace.ToTimedelta().total_seconds())
            self._teardown_deadline = now() + grace
        await asyncio.sleep(self._teardown_deadline - now())

    def _check_not_stopped(self, exit_status: execution_pb2.ExitStatus) -> None:
        """Raise an error if the end of the lease has ended the command, unless the program has given the lease up."""
        if exit_status.stopped or not exit_status.HasField("stopped"):
            self.check_held()
        # The agent learns of the end before the next renewal does. A command that handles SIGTERM may exit with 0.
        if exit_status.stopped and not (self._lease.is_over or self._lease.is_returning):
            message = f"the command was stopped, because the lease of {self._lease.worker} has ended"
            raise LeaseLost("LEASE_ENDED", message, grpc.StatusCode.FAILED_PRECONDITION)

    async def is_agent_reachable(self) -> bool:
        """Return whether the agent responds before the retries run out. A permanent error counts as a response."""
        try:
            await self._call(execution_pb2.GetExecutionRequest(**self._identifier), execution_pb2.GetExecutionResponse)
        except Error as exc:
            return not exc.is_passing
        return True

    async def prepare_root(self, request: execution_pb2.PrepareRootRequest) -> execution_pb2.PrepareRootResponse:
        """Ask the agent to prepare the lease's root file system, and return its progress so far."""
        return await self._call(request, execution_pb2.PrepareRootResponse, is_secret=request.HasField("login"))

    async def start(self, request: execution_pb2.ExecuteRequest) -> execution_pb2.ExecuteResponse:
        """Ask the agent to start the command."""
        request.MergeFrom(execution_pb2.ExecuteRequest(**self._identifier))
        self._lease.has_requested_command = True
        response = await self._call(request, execution_pb2.ExecuteResponse, on_send=self._lease.record_command_sent)
        self._started_at = asyncio.get_running_loop().time()
        self._started.set()
        return response

    async def follow(self, stdin: bytes | Source | None) -> execution_pb2.ExitStatus:
        """Send all input to the running command, forward its output, and return its exit status."""
        reading = asyncio.create_task(self.read())
        writing = asyncio.create_task(self._write_all(stdin))
        try:
            await asyncio.wait({reading, writing}, return_when=asyncio.FIRST_COMPLETED)
            if writing.done():
                writing.result()
            return await reading
        except Exception:
            # Nothing follows the command any more, for example because its output could not be written, so kill it.
            await self.signal(SIGKILL)
            raise
        finally:
            if isinstance(stdin, Source):
                stdin.close()
            for task in (reading, writing):
                task.cancel()
            # Break the reference cycles through the tasks' exceptions. See `remuda._loop.wait`.
            del reading, writing, task

    async def _write_all(self, stdin: bytes | Source | None) -> None:
        if stdin is None:
            return
        # A write fails if the command has exited or stopped reading. Its exit status then reports any problem.
        with suppress(Error):
            while isinstance(stdin, Source) and (chunk := await stdin.read()):
                await self.write(chunk)
            await self.write(b"" if isinstance(stdin, Source) else stdin, end=True)

    def check_held(self) -> None:
        """Raise an error if the lease is lost or the job was interrupted."""
        if self._lease.error:
            raise self._lease.error

    async def signal(self, number: int) -> None:
        """Send a signal during cleanup. Give up soon on an unreachable agent, since returning the worker stops the command."""
        if _fork.is_forked_child():
            return
        request = execution_pb2.SignalExecutionRequest(**self._identifier, signal=number)
        with suppress(Error, asyncio.TimeoutError):
            await wait_for(
                self._call(request, execution_pb2.SignalExecutionResponse, waits_for_cluster=False), CLEANUP_TIMEOUT
            )

    async def deliver_signal(
        self, number: int, following: "asyncio.Task[Any]", *, close_stdout: bool = False, close_stderr: bool = False
    ) -> bool:
        """Send a signal with the usual retries, and return whether the agent accepted it. Never raises `Error`.

        `following` is the task that follows the command. With SIGPIPE, an output can be closed, so that the command gets
        the signal when it next writes there.
        """
        request = execution_pb2.SignalExecutionRequest(
            **self._identifier, signal=number, close_stdout=close_stdout, close_stderr=close_stderr
        )
        try:
            return (
                await self._call_while_following(request, execution_pb2.SignalExecutionResponse, following) is not None
            )
        except Error:
            return False
        finally:
            # Break the reference cycle through the task's exception. See `remuda._loop.wait`.
            del following

    async def _call_while_following(
        self, request: Message, response_type: type[M], following: "asyncio.Task[Any]"
    ) -> M | None:
        """Call the agent until its retries run out or the lease is lost. Return None if `following` ends first."""
        if following.done():
            return None
        sending = asyncio.create_task(self._call(request, response_type, waits_for_cluster=False))
        # Once the worker has been returned, cleaning ends the command.
        timeout = CLEANUP_TIMEOUT if self._lease.is_over else None
        try:
            await self.while_held(
                asyncio.wait({sending, following}, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
            )
            return sending.result() if sending.done() else None
        finally:
            sending.cancel()
            # Break the reference cycles through the tasks' exceptions. See `remuda._loop.wait`.
            del sending, following

    async def read(self) -> execution_pb2.ExitStatus:
        """Forward the output until the command exits, reconnecting if necessary. Return its exit status."""
        outage, delay = None, MIN_RETRY_DELAY
        while True:
            stream = None
            try:
                stream = await self._attach()
                outage, delay, self._has_responded = None, MIN_RETRY_DELAY, True
                while part := await stream.read():
                    if part.HasField("exit"):
                        _warn_of_oom_kills(self._lease.worker, part.exit)
                        _warn_of_open_output(self._lease.worker, part.exit)
                        self._check_not_stopped(part.exit)
                        await self._remove_output()
                        return part.exit
                    if part.HasField("stdout"):
                        await self._outputs[0].write_chunk(part.stdout)
                    if part.HasField("stderr"):
                        await self._outputs[1].write_chunk(part.stderr)
            except Error as exc:
                outage = outage or Outage(self._lease.cluster.host_timeout)
                if not self._should_retry(outage, exc):
                    raise self._lease.error or self._translate_error(exc) from None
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
        """Ask the agent to delete the command's stored input and output, if they are large enough to matter."""
        if (
            "execution" in self._identifier
            and self._input_offset + sum(output.offset for output in self._outputs) > OUTPUT_REMOVAL_THRESHOLD
        ):
            request = execution_pb2.RemoveOutputRequest(**self._identifier)
            with suppress(Error):
                await _rpc.send(await self._agent(), request, execution_pb2.RemoveOutputResponse, CLEANUP_TIMEOUT)

    async def write(self, data: bytes, *, end: bool = False) -> None:
        """Write to standard input, and wait until the agent has accepted all of `data`. With `end`, close it afterwards."""
        if not self._is_input_offset_known:
            # An interrupted write may have arrived in part. Ask for the offset, or the agent would skip the start of `data`.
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
                # The agent's buffer is full, because the command has not read its earlier input yet.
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
        waits_for_cluster: bool = True,
        on_send: Callable[[], None] | None = None,
    ) -> M:
        """Call the agent, retrying transient errors. All calls to an agent are idempotent.

        A call that enforces a timeout clears `waits_for_cluster`, because it must not wait indefinitely.
        """
        timeout = CALL_TIMEOUT + request.ByteSize() // MIN_BYTES_PER_SECOND
        outage = Outage(self._lease.cluster.host_timeout, waits_for_cluster=waits_for_cluster)
        delay = MIN_RETRY_DELAY

        while True:
            endpoint = self._lease.execution_endpoint
            if is_secret and endpoint.startswith("http://") and not is_loopback(agent_address(endpoint)):
                message = f"the agent of {self._lease.worker} has no TLS, so it gets no registry login"
                raise invalid(message)
            try:
                response = await _rpc.send(await self._agent(), request, response_type, timeout, on_send=on_send)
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
        proxy_refusal = outage.proxy_refusal = self._lease.cluster.endpoints.proxy_refusal_within(PROXY_REFUSAL_PERIOD)
        if exc.is_passing:
            _agent.describe_failure(exc, self._lease.worker, self._lease.execution_endpoint)
            exc.message = proxy_refusal or exc.message
            if self._has_responded:
                outage.announce(self._lease.worker)

        should_retry = outage.should_retry(exc, has_responded=self._has_responded)
        if exc.is_passing and not should_retry and not proxy_refusal:
            self._lease.has_given_up_on_agent = True
        return should_retry

    def _translate_error(self, exc: Error) -> Error:
        """Translate the errors whose reason would mislead the caller."""
        if exc.reason == "OUTPUT_NOT_KEPT":
            # A relaying replica checks the proof by listing the job's commands, which gives this error once the job has
            # ended.
            message = f"the lease with epoch {self._lease.epoch} is not the worker's current lease"
            return LeaseLost("STALE_LEASE", message, grpc.StatusCode.FAILED_PRECONDITION, facts=exc.facts)
        # An agent without support for ids reports a missing lease, because the lease is nested in a field that it ignores.
        violations = exc.message.split("; ") if exc.reason == "INVALID_FIELD" else []
        if "execution" in self._identifier and any(violation.startswith("lease: ") for violation in violations):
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

    def _may_depend_on_cluster(self) -> bool:
        """Return whether the agent may become reachable once the cluster recovers. Replicas relay no plain text."""
        return not self._lease.execution_endpoint.startswith("http://")

    async def _back_off_and_locate_agent(self, delay: float, outage: Outage | None) -> float:
        """Wait for about `delay` seconds, and ask the cluster for the agent's current endpoint. Return the next delay."""
        await asyncio.sleep(delay * random.uniform(0.5, 1))
        request = lease_pb2.GetLeaseRequest(worker=self._lease.worker)
        try:
            found = (
                await self._lease.cluster.call(request, lease_pb2.GetLeaseResponse, LEASE_LOOKUP_OPTIONS)
            ).response.lease
        except Error as exc:
            if outage and exc.reason == "LEASE_NOT_FOUND":
                outage.observe(None)
            elif outage and exc.is_passing and exc.reason != TLS_FAILED and self._may_depend_on_cluster():
                outage.observe_cluster_outage()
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


def _exited_in_time(
    exit_status: execution_pb2.ExitStatus, state: _State, timeout: float | None, running_for: float
) -> bool:
    """Return whether a command exited by itself before its timeout, although its result arrived later.

    `running_for` is the time from the agent's confirmation of the start until the timeout.

    | State at the timeout | The command was in time if |
    |---|---|
    | Exited | It took less than `timeout`. |
    | Running | Only a background process held its output, and it ended before the client sent SIGTERM. |
    | Unstarted or unreachable | Never. |
    """
    if not exit_status.HasField("took"):
        return False

    took = exit_status.took.ToTimedelta().total_seconds()
    if state == "running":
        return exit_status.output_left_open and exit_status.signal != SIGTERM and took < running_for
    return state == "exited" and took < (timeout or 0)


def _warn_of_open_output(worker: str, exit_status: execution_pb2.ExitStatus) -> None:
    """Log a warning if the agent stopped waiting for the output of the command's background processes."""
    if exit_status.output_left_open:
        log.warning(
            "a background process on %s kept the command's output open, and its later output was not collected", worker
        )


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
