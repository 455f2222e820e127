"""How leases are taken, kept and given back, against a replica that answers from a script."""

import asyncio
import gc
import io
import socket
import subprocess
import threading
import time
from contextlib import nullcontext
from datetime import timedelta
from pathlib import Path

import grpc
import pytest
from fake import WORKER, Refusal, Replica, grant, renew
from until import until

import remuda
from remuda import _acquire, _execution, _lease, _reach, aio
from remuda._cluster import Cluster
from remuda._output import Sink
from remuda.agent.v1 import execution_pb2
from remuda.v1 import lease_pb2


@pytest.fixture
def renewing():
    """Say which leases are renewed that were taken since."""
    before = set(_lease._RENEWALS)
    return lambda: _lease._RENEWALS - before


def at_agent(replica):
    """Lease workers whose agent answers from the same script."""

    def acquire(request, before):
        answer = grant(request, before)
        answer.lease.execution_endpoint = f"http://{replica.endpoint}"
        return answer

    replica.scripts["AcquireWorker"] = acquire


def test_a_worker_is_returned_with_what_came_of_its_job():
    with Replica() as replica, remuda.connect(replica.endpoint) as client:
        with client.lease("ci", job="good") as worker:
            worker.check()
        with pytest.raises(ZeroDivisionError), client.lease("ci", job="bad"):
            raise ZeroDivisionError
        with client.lease("ci") as worker:
            worker.give_back("broken")
    returns = replica.asked["ReturnWorker"]
    assert [lease_pb2.JobOutcome.Name(each.outcome)[12:] for each in returns] == ["SUCCESS", "FAILURE", "BROKEN"]
    assert (returns[0].worker, returns[0].epoch, returns[0].job_id) == (WORKER, 7, "good")
    assert replica.asked["RenewLeases"][0].renewals[0].secret == returns[0].secret


@pytest.mark.parametrize("refusal", [None, Refusal("PERMISSION_DENIED", "ROLE_MISSING")])
def test_check_fails_after_the_with_block_even_if_the_return_failed(refusal):
    scripts = {"ReturnWorker": [refusal]} if refusal else {}
    with Replica(**scripts) as replica, remuda.connect(replica.endpoint) as client:
        with client.lease("ci") as worker:
            pass
        with pytest.raises(remuda.LeaseLost, match="LEASE_ENDED"):
            worker.check()


def test_a_program_that_ends_well_and_a_generator_that_is_left_have_not_failed():
    def workers():
        with client.lease("ci") as worker:
            yield worker

    with Replica() as replica, remuda.connect(replica.endpoint) as client:
        for status in (None, 0, 3, "why"):
            with pytest.raises(SystemExit), client.lease("ci"):
                raise SystemExit(status)
        left = workers()
        next(left)
        left.close()
    outcomes = [lease_pb2.JobOutcome.Name(each.outcome)[12:] for each in replica.asked["ReturnWorker"]]
    assert outcomes == ["SUCCESS", "SUCCESS", "FAILURE", "FAILURE", "SUCCESS"]


def test_times_are_seconds_or_a_timedelta():
    with Replica() as replica, remuda.connect(replica.endpoint) as client:
        client.lease("ci", wait=timedelta(minutes=5), ttl=timedelta(hours=1)).give_back()
        with pytest.raises(remuda.Error, match="`wait` can be a day at most"):
            client.lease("ci", wait=float("inf"))
        for wrong in (None, "60"):
            with pytest.raises(TypeError, match="`wait` must be a number of seconds"):
                client.lease("ci", wait=wrong)
    (asked,) = replica.asked["AcquireWorker"]
    assert 200 < asked.wait.seconds <= 300
    assert asked.ttl.seconds == 3600


@pytest.fixture
def closed():
    """Give endpoints at which nobody listens, and nobody else can."""
    with socket.socket() as one, socket.socket() as other:
        for each in (one, other):
            each.bind(("127.0.0.1", 0))
        yield [f"http://127.0.0.1:{each.getsockname()[1]}" for each in (one, other)]


def lease_of(endpoints, monkeypatch, pool="ci", **scripts):
    """Lease a worker where the n-th to be granted has its agent at the n-th endpoint, and give its name and the returns."""
    monkeypatch.setattr(_reach, "ANSWER", 0.3)

    def acquire(request, before):
        if before >= len(endpoints):
            raise Refusal("RESOURCE_EXHAUSTED", "NO_AVAILABLE_WORKER")
        answer = grant(request, before)
        answer.lease.worker = f"pools/ci/workers/w-{before}"
        answer.lease.execution_endpoint = endpoints[before]
        if endpoints[before] == f"http://{replica.endpoint}":
            # This agent does respond, so the short timeout must not apply to it.
            monkeypatch.setattr(_reach, "ANSWER", 60)
        return answer

    with Replica(AcquireWorker=acquire, **scripts) as replica, remuda.connect(replica.endpoint) as client:
        endpoints[:] = [endpoint or f"http://{replica.endpoint}" for endpoint in endpoints]
        worker = client.lease(pool, wait=20)
        returns = [(each.worker[-3:], each.outcome) for each in replica.asked["ReturnWorker"]]
        return worker.name[-3:], returns, len(replica.asked["AcquireWorker"])


def test_a_worker_whose_agent_is_dead_is_exchanged(closed, monkeypatch):
    failure, success = lease_pb2.JOB_OUTCOME_FAILURE, lease_pb2.JOB_OUTCOME_SUCCESS
    assert lease_of([closed[0], ""], monkeypatch) == ("w-1", [("w-0", failure)], 2)
    # Where no agent answers the way to them is at fault, and the first worker as good as any.
    assert lease_of(list(closed), monkeypatch) == ("w-0", [("w-1", success)], 2)
    assert lease_of([closed[0]], monkeypatch) == ("w-0", [], 2)
    # This very worker was wanted.
    assert lease_of([closed[0], ""], monkeypatch, pool="ci/w-0") == ("w-0", [], 1)


@pytest.mark.parametrize(
    ("agent", "outcome", "not_started"),
    [
        ("unreachable", None, True),
        ("unreachable", "broken", False),
        ("unused", None, False),
        ("lost response", None, False),
        ("lost after a command", None, False),
    ],
)
def test_a_job_is_returned_as_not_started_only_if_no_command_reached_the_agent(
    closed, monkeypatch, agent, outcome, not_started
):
    monkeypatch.setattr(_execution, "OUT_OF_REACH", 0)
    exited = [execution_pb2.AttachExecutionResponse(exit=execution_pb2.ExitStatus())]
    started = [Refusal("UNAVAILABLE") if agent == "lost response" else execution_pb2.ExecuteResponse()]
    with Replica(Execute=started, AttachExecution=exited) as replica, remuda.connect(replica.endpoint) as client:
        at_agent(replica)
        with client.lease("ci/w-1") as worker:
            if agent == "lost after a command":
                worker.run(["true"])
            if agent != "lost response":
                worker._inner._lease.execution_endpoint = closed[0]
            if agent != "unused":
                with pytest.raises(remuda.Unavailable):
                    worker.run(["true"])
            # The pytest plugin does this when the error fails a test.
            worker.fail()
            if outcome:
                worker.give_back(outcome)
    (request,) = replica.asked["ReturnWorker"]
    assert (request.not_started, request.HasField("exit_code")) == (not_started, agent == "lost after a command")
    assert request.outcome == lease_pb2.JobOutcome.Value(f"JOB_OUTCOME_{outcome or 'failure'}".upper())


def test_a_lease_only_worker_is_not_probed_and_refuses_commands(closed, monkeypatch, tmp_path):
    monkeypatch.setattr(_reach, "ANSWER", 0.0)

    def acquire(request, before):
        answer = grant(request, before)
        answer.lease.execution_endpoint = closed[0]
        answer.lease.commands_disabled = True
        return answer

    file = tmp_path / "file"
    file.write_text("x")
    with Replica(AcquireWorker=acquire) as replica, remuda.connect(replica.endpoint) as client:
        with client.lease("ci", wait=20) as worker:
            for call in (lambda: worker.run(["true"]), lambda: worker.upload(file)):
                with pytest.raises(remuda.Error, match="COMMANDS_DISABLED"):
                    call()
        assert len(replica.asked["AcquireWorker"]) == 1


def test_a_lease_that_ended_while_its_agent_was_waited_for_is_not_given_out(closed, monkeypatch):
    def end(request, before):
        answer = renew(request, before)
        # The first one claims the lease.
        answer.results[0].refused = "LEASE_ENDED" if before else ""
        return answer

    with pytest.raises(remuda.LeaseLost, match="LEASE_ENDED"):
        lease_of([closed[0]], monkeypatch, RenewLeases=end)


def test_a_return_that_nobody_needs_is_not_waited_for_long(closed, monkeypatch):
    monkeypatch.setattr(_reach, "RETURN", 0.3)
    has_arrived, is_over = threading.Event(), threading.Event()
    give_back = _lease.Lease.give_back

    async def give_back_until_it_arrives(*arguments, **options):
        """Delay the effect of the timeout until the replica has the request."""
        returning = asyncio.create_task(give_back(*arguments, **options))
        try:
            return await asyncio.shield(returning)
        finally:
            await asyncio.to_thread(has_arrived.wait, 60)
            returning.cancel()

    def keep_silent(*_):
        has_arrived.set()
        is_over.wait(60)
        return lease_pb2.ReturnWorkerResponse()

    monkeypatch.setattr(_lease.Lease, "give_back", give_back_until_it_arrives)
    try:
        leased = lease_of([closed[0], ""], monkeypatch, ReturnWorker=keep_silent)
    finally:
        is_over.set()
    assert leased == ("w-1", [("w-0", lease_pb2.JOB_OUTCOME_FAILURE)], 2), "it was sent once"


def test_a_dropped_waiter_queues_again_under_a_new_id_and_a_grant_is_claimed():
    def acquire(request, before):
        if before == 0:
            raise Refusal("ABORTED", "WAITER_DROPPED")
        return grant(request, before, waited=True)

    with Replica(AcquireWorker=acquire) as replica, remuda.connect(replica.endpoint) as client:
        client.lease("ci", wait=20).give_back()
    first, second = replica.asked["AcquireWorker"]
    assert first.request.request_id != second.request.request_id
    assert 0 < second.wait.ToTimedelta().total_seconds() < 20
    assert replica.asked["RenewLeases"]
    assert not replica.asked["CancelAcquire"]


@pytest.mark.parametrize(("met", "outcome"), [("WAITER", "absent"), ("HELD", "unknown")])
def test_an_acquire_that_may_have_had_an_effect_is_cancelled(met, outcome):
    cancelled = [lease_pb2.CancelAcquireResponse(met=met)]
    refused = [Refusal("INTERNAL", "INTERNAL", "unknown")]
    with Replica(AcquireWorker=refused, CancelAcquire=cancelled) as replica, remuda.connect(replica.endpoint) as client:
        with pytest.raises(remuda.Error) as raised:
            client.lease("ci")
        assert (raised.value.reason, raised.value.outcome) == ("INTERNAL", outcome)
    assert len(replica.asked["CancelAcquire"]) == 1


@pytest.mark.parametrize(("met", "reason"), [("WAITER", "NO_AVAILABLE_WORKER"), ("ABSENT", "NOT_ACCEPTED")])
def test_who_waited_to_the_end_is_not_told_of_an_election(met, reason):
    async def follow(replica):
        cluster = Cluster([replica.endpoint], fixed=True)
        request = lease_pb2.AcquireWorkerRequest(pool="pools/ci")
        request.wait.seconds = 5
        election = remuda.Unavailable("NOT_ACCEPTED", "no leader", grpc.StatusCode.UNAVAILABLE, "unknown")
        with await cluster.ticket(waits=True) as ticket:
            error = await _acquire._follow(cluster, ticket, request, election)
        await cluster.channels.close()
        return error

    with Replica(CancelAcquire=[lease_pb2.CancelAcquireResponse(met=met)]) as replica:
        error = asyncio.run(follow(replica))
    assert (error.reason, error.outcome) == (reason, "absent")


def test_a_waiting_task_that_is_cancelled_leaves_the_queue():
    is_cancelled = threading.Event()

    def wait(request, before):
        is_cancelled.wait(10)
        return grant(request, before)

    async def run(replica):
        async with aio.connect(replica.endpoint) as client:
            waiting = asyncio.ensure_future(client.lease("ci", wait=30))
            await asyncio.to_thread(until, lambda: replica.asked["AcquireWorker"])
            waiting.cancel()
            with pytest.raises(asyncio.CancelledError):
                await waiting
            is_cancelled.set()

    with Replica(AcquireWorker=wait) as replica:
        asyncio.run(run(replica))
        asked, cancelled = replica.asked["AcquireWorker"][0], replica.asked["CancelAcquire"][0]
    assert cancelled.acquire_request_id == asked.request.request_id


def test_the_loss_of_a_lease_is_an_error_unless_there_is_another():
    claimed = set()

    def lose(request, before):
        answer = renew(request, before)
        answer.results[0].renew_after.FromMilliseconds(1)
        # The first renewal of each lease claims it, and any later one is refused.
        secret = request.renewals[0].secret
        if secret in claimed:
            answer.results[0].refused = "LEASE_ENDED"
        claimed.add(secret)
        return answer

    lost = [Refusal("FAILED_PRECONDITION", "LEASE_ENDED", cause="LEASE_EXPIRED")]
    with Replica(RenewLeases=lose, ReturnWorker=lost) as replica, remuda.connect(replica.endpoint) as client:
        with pytest.raises(remuda.LeaseLost, match="LEASE_ENDED"), client.lease("ci"):
            pass
        with pytest.raises(ZeroDivisionError), client.lease("ci") as worker:
            until(lambda: worker._inner._lease.trouble)
            with pytest.raises(remuda.LeaseLost):
                worker.check()
            raise ZeroDivisionError


def test_a_worker_whose_job_is_gone_is_returned():
    def interrupt(request, before):
        answer = renew(request, before)
        answer.results[0].renew_after.FromMilliseconds(1)
        answer.results[0].interrupted = before > 0
        return answer

    with Replica(RenewLeases=interrupt) as replica, remuda.connect(replica.endpoint) as client:
        with pytest.raises(remuda.Interrupted), client.lease("ci") as worker:
            until(lambda: worker._inner._lease.trouble)
            worker.run(["true"])
        assert worker.returned


def test_a_return_whose_first_answer_is_kept_no_more_was_made():
    ended = Refusal("FAILED_PRECONDITION", "LEASE_ENDED", cause="RETURNED", job_id="j", **{"return": "r"})
    with Replica(ReturnWorker=[ended]) as replica, remuda.connect(replica.endpoint) as client:
        assert client.lease("ci", job="j").give_back() == "r"
        with pytest.raises(remuda.LeaseLost):
            client.lease("ci", job="another").give_back()


def test_a_return_that_is_refused_when_it_is_made_anew_may_have_been_made():
    lost = Refusal("UNAVAILABLE", "OUTCOME_UNKNOWN", "unknown")
    refused = [Refusal("FAILED_PRECONDITION", reason) for reason in ("REQUEST_TOO_OLD", "STALE_LEASE")]
    with Replica(ReturnWorker=[lost, *refused]) as replica, remuda.connect(replica.endpoint) as client:
        with pytest.raises(remuda.LeaseLost) as raised:
            client.lease("ci").give_back()
    assert raised.value.outcome == "unknown"


def soon(request, before):
    answer = renew(request, before)
    answer.results[0].renew_after.FromMilliseconds(10)
    return answer


def test_a_worker_that_is_not_used_any_more_is_not_renewed(renewing):
    with Replica(RenewLeases=soon) as replica, remuda.connect(replica.endpoint) as client:
        worker = client.lease("ci")
        until(lambda: len(replica.asked["RenewLeases"]) > 3)
        assert renewing()
        del worker
        until(lambda: not renewing())


def test_a_worker_is_not_renewed_after_an_error_that_nobody_keeps(renewing):
    ended = [execution_pb2.AttachExecutionResponse(exit=execution_pb2.ExitStatus(code=3))]

    def fail(client, expected):
        with pytest.raises(expected):
            client.lease("ci").run(["false"], check=True)

    gc.disable()
    try:
        with Replica(Execute=[execution_pb2.ExecuteResponse()], AttachExecution=ended, RenewLeases=soon) as replica:
            at_agent(replica)
            with remuda.connect(replica.endpoint) as client:
                fail(client, subprocess.CalledProcessError)
                replica.scripts["Execute"] = [Refusal("FAILED_PRECONDITION", "STALE_LEASE")]
                fail(client, remuda.LeaseLost)
                until(lambda: not renewing())
    finally:
        gc.enable()


def test_a_worker_is_not_renewed_after_its_return_was_broken_off_or_its_client_closed(renewing):
    is_over = threading.Event()

    def keep_silent(*_):
        is_over.wait(60)
        return lease_pb2.ReturnWorkerResponse()

    async def run(replica):
        client = aio.connect(replica.endpoint)
        worker = await client.lease("ci")
        returning = asyncio.create_task(worker.__aexit__(None, None, None))
        await asyncio.to_thread(until, lambda: replica.asked["ReturnWorker"])
        returning.cancel()
        await asyncio.wait({returning})
        is_over.set()
        await asyncio.to_thread(until, lambda: not renewing())
        other = await client.lease("ci")
        assert renewing()
        await client.close()
        await asyncio.to_thread(until, lambda: not renewing())
        return worker, other

    with Replica(RenewLeases=soon, ReturnWorker=keep_silent) as replica:
        assert asyncio.run(run(replica))


def test_a_renewal_that_fails_for_whatever_reason_is_made_again():
    def spoil(request, before):
        return soon(request, before) if before != 1 else lease_pb2.RenewLeasesResponse()

    with Replica(RenewLeases=spoil) as replica, remuda.connect(replica.endpoint) as client, client.lease("ci"):
        until(lambda: len(replica.asked["RenewLeases"]) > 3)


def test_input_that_had_no_answer_is_not_taken_for_what_is_written_next():
    given, is_over = bytearray(), threading.Event()

    def take(request, before):
        given.extend(request.data[len(given) - request.offset :])
        if before == 0:
            is_over.wait(60)
        return execution_pb2.WriteInputResponse(accepted=len(given))

    async def run(replica):
        async with aio.connect(replica.endpoint) as client:
            worker = await client.lease("ci")
            execution = worker._execution(Sink(subprocess.DEVNULL, None), Sink(subprocess.DEVNULL, None))
            writing = asyncio.create_task(execution.write(b"one "))
            await asyncio.to_thread(until, lambda: given)
            writing.cancel()
            await asyncio.wait({writing})
            is_over.set()
            await execution.write(b"and two", end=True)

    with Replica(WriteInput=take) as replica:
        at_agent(replica)
        asyncio.run(run(replica))
    assert given == b"one and two"


def test_several_workers_are_leased_together_or_not_at_all():
    def acquire(request, before):
        answer = grant(request, before)
        if request.pool == "pools/ci":
            answer.leases.extend([answer.lease, answer.lease])
            answer.leases[1].worker = f"{WORKER}0"
            answer.leases[1].worker_labels["os"] = "linux"
        return answer

    with Replica(AcquireWorker=acquire) as replica, remuda.connect(replica.endpoint, holder="alice") as client:
        assert client.lease_all(0, "ci") == []
        with client.lease_all(2, "ci", job="pair") as workers:
            assert [worker.name for worker in workers] == [WORKER, f"{WORKER}0"]
            assert workers[1].labels == {"os": "linux"}
        returned = replica.asked["ReturnWorker"]
        assert {each.worker for each in returned} == {WORKER, f"{WORKER}0"}
        # Replicas of an earlier release do not know the field, and lease one.
        with pytest.raises(remuda.Error, match="UPGRADE_UNFINISHED"):
            client.lease_all(2, "old/w-1")
    first, last = replica.asked["AcquireWorker"]
    assert (first.count, first.holder, last.pool) == (2, "alice", "pools/old/workers/w-1")
    assert replica.asked["CancelAcquire"]


def test_an_agent_that_runs_one_command_per_lease_runs_the_first():
    def execute(request, _):
        if not request.HasField("lease"):
            raise Refusal("INVALID_ARGUMENT", "INVALID_FIELD", field="lease")
        return execution_pb2.ExecuteResponse()

    ended = [execution_pb2.AttachExecutionResponse(exit=execution_pb2.ExitStatus())]
    with Replica(Execute=execute, AttachExecution=ended) as replica:
        at_agent(replica)
        with remuda.connect(replica.endpoint) as client, client.lease("ci") as worker:
            assert worker.run(["true"]).returncode == 0
            for call in (worker.run, worker.start, worker.upload):
                with pytest.raises(remuda.Error, match="AGENT_TOO_OLD"):
                    call("file")


def test_a_command_whose_output_cannot_be_written_is_ended():
    scripts = {
        "Execute": [execution_pb2.ExecuteResponse()],
        "AttachExecution": [execution_pb2.AttachExecutionResponse(stdout=execution_pb2.OutputChunk(data=b"y"))],
        "SignalExecution": [execution_pb2.SignalExecutionResponse()],
    }
    with Replica(**scripts) as replica:
        at_agent(replica)
        with remuda.connect(replica.endpoint) as client, client.lease("ci") as worker:
            with Path("/dev/full").open("wb", buffering=0) as full, pytest.raises(OSError, match="No space left"):
                worker.run(["yes"], stdout=full)
    assert [asked.signal for asked in replica.asked["SignalExecution"]] == [9]


def test_a_command_whose_time_is_over_at_once_is_ended_after_its_start(monkeypatch):
    monkeypatch.setattr(_execution, "SIGNAL", 60)
    monkeypatch.setattr(_execution, "AFTER_SIGNAL", 60)
    has_started, signals = threading.Event(), []

    def start(*_):
        time.sleep(0.5)
        has_started.set()
        return execution_pb2.ExecuteResponse()

    def end(request, _):
        signals.append((request.signal, has_started.is_set()))
        return execution_pb2.SignalExecutionResponse()

    def follow(*_):
        until(lambda: signals)
        return execution_pb2.AttachExecutionResponse(exit=execution_pb2.ExitStatus(signal=15))

    with Replica(Execute=start, SignalExecution=end, AttachExecution=follow) as replica:
        at_agent(replica)
        with remuda.connect(replica.endpoint) as client, client.lease("ci") as worker:
            with pytest.raises(subprocess.TimeoutExpired):
                worker.run(["sleep", "60"], timeout=0)
    assert signals == [(15, True)]


@pytest.mark.parametrize("size", [3, 0])
def test_input_by_which_a_command_ends_was_written(size):
    is_over = threading.Event()

    def take(*_):
        is_over.wait(60)
        return execution_pb2.WriteInputResponse(accepted=3)

    def follow(*_):
        until(lambda: replica.asked["WriteInput"])
        return execution_pb2.AttachExecutionResponse(exit=execution_pb2.ExitStatus(stdin_bytes=size))

    scripts = {"Execute": [execution_pb2.ExecuteResponse()], "WriteInput": take, "AttachExecution": follow}
    with Replica(**scripts) as replica:
        at_agent(replica)
        with remuda.connect(replica.endpoint) as client, client.lease("ci") as worker:
            process = worker.start(["head", "-c3"], stdin=subprocess.PIPE)
            try:
                with nullcontext() if size else pytest.raises(BrokenPipeError):
                    process.write("end")
            finally:
                is_over.set()


def test_a_file_without_a_buffer_gets_all_output():
    class Narrow(io.RawIOBase):
        def __init__(self):
            self.written = b""

        def write(self, data):
            self.written += data[:3]
            return len(data[:3])

    class Silent(Narrow):
        def write(self, data):
            self.written += data

    for file in (Narrow(), Silent()):
        asyncio.run(Sink(file, None).write(b"more than three"))
        assert file.written == b"more than three"


def test_the_holder_is_the_user_and_host_by_default(monkeypatch):
    monkeypatch.setenv("USER", "alice")
    with Replica() as replica, remuda.connect(replica.endpoint) as client, client.lease("ci"):
        pass
    assert replica.asked["AcquireWorker"][0].holder == f"alice@{socket.gethostname()}"[:64]


@pytest.mark.parametrize(("epoch", "is_named"), [(7, True), (8, False)])
def test_an_agent_on_loopback_that_denies_a_current_lease_is_named(epoch, is_named):
    lease = lease_pb2.GetLeaseResponse(lease={"epoch": epoch})
    with Replica(Execute=[Refusal("FAILED_PRECONDITION", "STALE_LEASE")], GetLease=[lease]) as replica:
        at_agent(replica)
        with remuda.connect(replica.endpoint) as client, pytest.raises(remuda.LeaseLost) as raised:
            with client.lease("ci") as worker:
                worker.run(["true"])
    assert (replica.endpoint in raised.value.message) == is_named
