"""Signals reach a command even if its agent is restarting, and never raise an error if they cannot."""

import subprocess
import threading
import time
from contextlib import contextmanager

import pytest
from fake import Refusal, Replica, grant, renew

import remuda
from remuda import _execution, _process
from remuda._signals import SIGKILL, SIGPIPE, SIGTERM
from remuda.agent.v1 import execution_pb2
from remuda_testbed import until


class Agent:
    """A fake agent that is unavailable for the first attempts to send each signal. Its command ignores SIGTERM."""

    def __init__(self, failures):
        self.failures = failures
        self.attempts = []
        self.delivered = []
        self.has_exited = threading.Event()
        self.is_lease_lost = False

    def signal(self, request, _):
        self.attempts.append(request.signal)
        if self.attempts.count(request.signal) <= self.failures:
            raise Refusal("UNAVAILABLE")
        self.delivered.append(request.signal)
        if request.signal != SIGTERM:
            self.has_exited.set()
        return execution_pb2.SignalExecutionResponse()

    def attach(self, *_):
        yield execution_pb2.AttachExecutionResponse(stdout=execution_pb2.OutputChunk(data=b"started\n"))
        self.has_exited.wait()
        yield execution_pb2.AttachExecutionResponse(exit=execution_pb2.ExitStatus(signal=SIGKILL))

    def renew(self, request, before):
        response = renew(request, before)
        response.results[0].renew_after.FromMilliseconds(50)
        response.results[0].refused = "LEASE_ENDED" if self.is_lease_lost else ""
        return response


@pytest.fixture(autouse=True)
def short_timeouts(monkeypatch):
    # This is shorter than the pause before the first retry.
    monkeypatch.setattr(_execution, "CLEANUP_TIMEOUT", 0.01)
    monkeypatch.setattr(_execution, "TERMINATE_GRACE_PERIOD", 0.01)
    monkeypatch.setattr(_process, "EXIT_GRACE_PERIOD", 0.01)


@contextmanager
def restarting_agent(failures=2):
    """Yield a fake agent, a client and a worker that the agent serves."""
    agent = Agent(failures)

    def acquire(request, before):
        response = grant(request, before)
        response.lease.execution_endpoint = f"http://{replica.endpoint}"
        return response

    replica = Replica(
        AcquireWorker=acquire,
        RenewLeases=agent.renew,
        Execute=[execution_pb2.ExecuteResponse()],
        AttachExecution=agent.attach,
        SignalExecution=agent.signal,
    )
    with replica, remuda.connect(replica.endpoint) as client:
        try:
            yield agent, client, client.lease("ci/w-1")
        finally:
            agent.has_exited.set()


def test_an_explicit_signal_is_retried():
    with restarting_agent() as (agent, _, worker):
        process = worker.start(["server"])
        process.kill()
        assert agent.delivered == [SIGKILL]
        assert process.wait() == -SIGKILL


def test_closing_a_pipe_is_retried():
    with restarting_agent() as (agent, _, worker):
        process = worker.start(["server"], stdout=subprocess.PIPE)
        process.stdout.close()
        process.wait(timeout=30)
        assert agent.delivered == [SIGPIPE]


def test_leaving_a_block_retries_both_signals():
    with restarting_agent() as (agent, _, worker):
        with worker.start(["server"]):
            pass
        assert agent.delivered == [SIGTERM, SIGKILL]


def test_a_timeout_retries_both_signals(monkeypatch):
    # The command must have started when the timeout expires.
    async def start_then_run(execution, request, *arguments):
        await execution.start(request)
        return await run(execution, request, *arguments)

    run = _execution.Execution.run
    monkeypatch.setattr(_execution.Execution, "run", start_then_run)
    with restarting_agent() as (agent, _, worker):
        with pytest.raises(subprocess.TimeoutExpired):
            worker.run(["server"], timeout=0)
        assert agent.delivered == [SIGTERM, SIGKILL]


@pytest.mark.parametrize("cause", ["exit", "lost lease", "closed client", "outage limit"])
def test_retries_end_without_an_error(cause, monkeypatch):
    monkeypatch.setenv("REMUDA_HOST_TIMEOUT", "0s" if cause == "outage limit" else "10m")
    with restarting_agent(failures=float("inf")) as (agent, client, worker):
        process = worker.start(["server"])
        results = []
        killing = threading.Thread(target=lambda: results.append(process.kill()), daemon=True)
        killing.start()
        until(lambda: agent.attempts)
        if cause == "exit":
            agent.has_exited.set()
        elif cause == "lost lease":
            agent.is_lease_lost = True
        elif cause == "closed client":
            client.close()
        killing.join(30)
        assert results == [None]


def test_an_interrupt_or_a_returned_worker_does_not_wait_for_the_agent():
    with restarting_agent(failures=float("inf")) as (_, _, worker):
        began = time.monotonic()
        with pytest.raises(KeyboardInterrupt), worker.start(["server"]):
            raise KeyboardInterrupt
        with worker.start(["server"]):
            worker.give_back()
        assert time.monotonic() - began < 30
