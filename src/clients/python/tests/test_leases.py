"""Tests acquiring, renewing and returning leases, using a fake replica."""

import asyncio
import gc
import io
import socket
import subprocess
import threading
import time
import traceback
from contextlib import nullcontext
from datetime import timedelta
from pathlib import Path

import grpc
import pytest
from fake import HEADER, WORKER, Refusal, Replica, grant, renew

import remuda
from remuda import _acquire, _execution, _lease, _reach, aio
from remuda._cluster import Cluster
from remuda._output import Sink
from remuda.agent.v1 import execution_pb2
from remuda.v1 import lease_pb2
from remuda.v1.cluster_pb2 import GetTimeResponse
from remuda_testbed import until


@pytest.fixture
def new_renewal_tasks():
    """Provide a function that returns the running renewal tasks that this test has started."""
    before = set(_lease._RENEWAL_TASKS)
    return lambda: _lease._RENEWAL_TASKS - before


def serve_agent_too(replica):
    """Make the fake replica grant leases that name itself as the agent."""

    def acquire(request, before):
        response = grant(request, before)
        response.lease.execution_endpoint = f"http://{replica.endpoint}"
        return response

    replica.scripts["AcquireWorker"] = acquire


def test_return_reports_the_job_outcome():
    with Replica() as replica, remuda.connect(replica.endpoint) as client:
        with client.lease("ci", job="good") as worker:
            worker.check()
        with pytest.raises(ZeroDivisionError), client.lease("ci", job="bad"):
            raise ZeroDivisionError
        with client.lease("ci") as worker:
            worker.give_back("broken")
    returns = replica.requests["ReturnWorker"]
    assert [lease_pb2.JobOutcome.Name(each.outcome)[12:] for each in returns] == ["SUCCESS", "FAILURE", "BROKEN"]
    assert (returns[0].worker, returns[0].epoch, returns[0].job_id) == (WORKER, 7, "good")
    assert replica.requests["RenewLeases"][0].renewals[0].secret == returns[0].secret


@pytest.mark.parametrize("outcome", ["broken", "do_not_reuse"])
def test_declaration_after_the_return_is_sent_or_fails(outcome):
    with Replica() as replica, remuda.connect(replica.endpoint) as client:
        with client.lease("ci") as worker:
            pass
        assert worker.give_back("failure") == worker.give_back(outcome)
        sent = [lease_pb2.JobOutcome.Name(each.outcome)[12:] for each in replica.requests["ReturnWorker"]]
        assert sent == ["SUCCESS", outcome.upper()]

        replica.scripts["ReturnWorker"] = [Refusal("FAILED_PRECONDITION", "STALE_LEASE")]
        with pytest.raises(remuda.LeaseLost):
            worker.give_back(outcome)


@pytest.mark.parametrize("refusal", [None, Refusal("PERMISSION_DENIED", "ROLE_MISSING")])
def test_check_fails_after_the_with_block_even_if_the_return_failed(refusal):
    scripts = {"ReturnWorker": [refusal]} if refusal else {}
    with Replica(**scripts) as replica, remuda.connect(replica.endpoint) as client:
        with client.lease("ci") as worker:
            pass
        with pytest.raises(remuda.LeaseLost, match="LEASE_ENDED"):
            worker.check()


def test_successful_exit_and_closed_generator_do_not_fail_the_job():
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
    outcomes = [lease_pb2.JobOutcome.Name(each.outcome)[12:] for each in replica.requests["ReturnWorker"]]
    assert outcomes == ["SUCCESS", "SUCCESS", "FAILURE", "FAILURE", "SUCCESS"]


def test_durations_accept_seconds_or_a_timedelta():
    with Replica() as replica, remuda.connect(replica.endpoint) as client:
        client.lease("ci", wait=timedelta(minutes=5), ttl=timedelta(hours=1)).give_back()
        with pytest.raises(remuda.Error, match="`wait` must be finite and at most a day"):
            client.lease("ci", wait=float("inf"))
        for wrong in (None, "60"):
            with pytest.raises(TypeError, match="`wait` must be a number of seconds"):
                client.lease("ci", wait=wrong)
    (request,) = replica.requests["AcquireWorker"]
    assert 200 < request.wait.seconds <= 300
    assert request.ttl.seconds == 3600


@pytest.fixture
def dead_endpoints():
    """Provide two endpoints that refuse connections. Their ports stay bound, so no other process can take them."""
    with socket.socket() as one, socket.socket() as other:
        for each in (one, other):
            each.bind(("127.0.0.1", 0))
        yield [f"http://127.0.0.1:{each.getsockname()[1]}" for each in (one, other)]


def lease_with_agents_at(endpoints, monkeypatch, pool="ci", **scripts):
    """Lease a worker from a fake that grants one worker for each agent endpoint in turn. "" means a working agent.

    Return the name of the leased worker, the returned workers and whether each was unreachable, and the number of acquires.
    """
    monkeypatch.setattr(_reach, "AGENT_RESPONSE_TIMEOUT", 0.3)

    def acquire(request, before):
        if before >= len(endpoints):
            raise Refusal("RESOURCE_EXHAUSTED", "NO_AVAILABLE_WORKER")
        response = grant(request, before)
        response.lease.worker = f"pools/ci/workers/w-{before}"
        response.lease.execution_endpoint = endpoints[before]
        if endpoints[before] == f"http://{replica.endpoint}":
            # This agent does respond, so the short timeout must not apply to it.
            monkeypatch.setattr(_reach, "AGENT_RESPONSE_TIMEOUT", 60)
        return response

    with Replica(AcquireWorker=acquire, **scripts) as replica, remuda.connect(replica.endpoint) as client:
        endpoints[:] = [endpoint or f"http://{replica.endpoint}" for endpoint in endpoints]
        worker = client.lease(pool, wait=20)
        returns = [(each.worker[-3:], each.agent_unreachable) for each in replica.requests["ReturnWorker"]]
        return worker.name[-3:], returns, len(replica.requests["AcquireWorker"])


def test_worker_with_an_unreachable_agent_is_replaced(dead_endpoints, monkeypatch):
    assert lease_with_agents_at([dead_endpoints[0], ""], monkeypatch) == ("w-1", [("w-0", True)], 2)
    # If no agent responds, the network is probably at fault, so the first worker is kept.
    assert lease_with_agents_at(list(dead_endpoints), monkeypatch) == ("w-0", [("w-1", False)], 2)
    assert lease_with_agents_at([dead_endpoints[0]], monkeypatch) == ("w-0", [], 2)
    # A worker that was requested by name is never replaced.
    assert lease_with_agents_at([dead_endpoints[0], ""], monkeypatch, pool="ci/w-0") == ("w-0", [], 1)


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
    dead_endpoints, monkeypatch, agent, outcome, not_started
):
    monkeypatch.setenv("REMUDA_HOST_TIMEOUT", "0s")
    exited = [execution_pb2.AttachExecutionResponse(exit=execution_pb2.ExitStatus())]
    started = [Refusal("UNAVAILABLE") if agent == "lost response" else execution_pb2.ExecuteResponse()]
    with Replica(Execute=started, AttachExecution=exited) as replica, remuda.connect(replica.endpoint) as client:
        serve_agent_too(replica)
        with client.lease("ci/w-1") as worker:
            if agent == "lost after a command":
                worker.run(["true"])
            if agent != "lost response":
                worker._inner._lease.execution_endpoint = dead_endpoints[0]
            if agent != "unused":
                with pytest.raises(remuda.Unavailable):
                    worker.run(["true"])
            # The pytest plugin does this when the error fails a test.
            worker.fail()
            if outcome:
                worker.give_back(outcome)
    (request,) = replica.requests["ReturnWorker"]
    assert (request.not_started, request.HasField("exit_code")) == (not_started, agent == "lost after a command")
    assert request.agent_unreachable == not_started
    assert request.outcome == lease_pb2.JobOutcome.Value(f"JOB_OUTCOME_{outcome or 'failure'}".upper())


def test_a_lease_only_worker_is_not_probed_and_refuses_commands(dead_endpoints, monkeypatch, tmp_path):
    monkeypatch.setattr(_reach, "AGENT_RESPONSE_TIMEOUT", 0.0)

    def acquire(request, before):
        response = grant(request, before)
        response.lease.execution_endpoint = dead_endpoints[0]
        response.lease.commands_disabled = True
        return response

    file = tmp_path / "file"
    file.write_text("x")
    with Replica(AcquireWorker=acquire) as replica, remuda.connect(replica.endpoint) as client:
        with client.lease("ci", wait=20) as worker:
            for call in (lambda: worker.run(["true"]), lambda: worker.upload(file)):
                with pytest.raises(remuda.Error, match="COMMANDS_DISABLED"):
                    call()
        assert len(replica.requests["AcquireWorker"]) == 1


def test_lease_fails_if_it_ends_while_waiting_for_the_agent(dead_endpoints, monkeypatch):
    def end(request, before):
        response = renew(request, before)
        # The first renewal claims the lease, and must succeed.
        response.results[0].refused = "LEASE_ENDED" if before else ""
        return response

    with pytest.raises(remuda.LeaseLost, match="LEASE_ENDED"):
        lease_with_agents_at([dead_endpoints[0]], monkeypatch, RenewLeases=end)


def test_return_of_a_replaced_worker_times_out(dead_endpoints, monkeypatch):
    monkeypatch.setattr(_reach, "RETURN_TIMEOUT", 0.3)
    has_arrived, finished = threading.Event(), threading.Event()
    give_back = _lease.Lease.give_back

    async def give_back_until_it_arrives(*arguments, **options):
        """Delay the effect of the timeout until the replica has the request."""
        returning = asyncio.create_task(give_back(*arguments, **options))
        try:
            return await asyncio.shield(returning)
        finally:
            await asyncio.to_thread(has_arrived.wait, 60)
            returning.cancel()

    def hang(*_):
        has_arrived.set()
        finished.wait(60)
        return lease_pb2.ReturnWorkerResponse()

    monkeypatch.setattr(_lease.Lease, "give_back", give_back_until_it_arrives)
    try:
        leased = lease_with_agents_at([dead_endpoints[0], ""], monkeypatch, ReturnWorker=hang)
    finally:
        finished.set()
    assert leased == ("w-1", [("w-0", True)], 2), "the return must not be retried"


def test_a_dropped_waiter_queues_again_under_a_new_id_and_a_grant_is_claimed():
    def acquire(request, before):
        if before == 0:
            raise Refusal("ABORTED", "WAITER_DROPPED")
        return grant(request, before, waited=True)

    with Replica(AcquireWorker=acquire) as replica, remuda.connect(replica.endpoint) as client:
        client.lease("ci", wait=20).give_back()
    first, second = replica.requests["AcquireWorker"]
    assert first.request.request_id != second.request.request_id
    assert 0 < second.wait.ToTimedelta().total_seconds() < 20
    assert replica.requests["RenewLeases"]
    assert not replica.requests["CancelAcquire"]


def test_a_queue_that_stays_full_is_reported(caplog):
    def acquire(request, _):
        raise Refusal("RESOURCE_EXHAUSTED", "QUEUE_FULL" if request.HasField("wait") else "NO_AVAILABLE_WORKER")

    with (
        Replica(AcquireWorker=acquire) as replica,
        remuda.connect(replica.endpoint) as client,
        pytest.raises(remuda.NoAvailableWorker) as raised,
    ):
        client.lease("ci", wait=0.7)

    assert raised.value.reason == "QUEUE_FULL"
    assert caplog.text.count("trying again") == 1


def test_an_invite_that_is_passed_as_a_token_file_is_not_printed():
    secret = "0123456789abcdef" * 4

    with Replica() as replica, pytest.raises(remuda.Error) as raised:
        remuda.connect(replica.endpoint, token_file=f"remuda_invite_v1.{secret}")

    assert secret not in "".join(traceback.format_exception(raised.value))


@pytest.mark.parametrize(("met", "outcome"), [("WAITER", "absent"), ("HELD", "unknown")])
def test_acquire_with_an_unknown_outcome_is_cancelled(met, outcome):
    cancelled = [lease_pb2.CancelAcquireResponse(met=met)]
    refused = [Refusal("INTERNAL", "INTERNAL", "unknown")]
    with Replica(AcquireWorker=refused, CancelAcquire=cancelled) as replica, remuda.connect(replica.endpoint) as client:
        with pytest.raises(remuda.Error) as raised:
            client.lease("ci")
        assert (raised.value.reason, raised.value.outcome) == ("INTERNAL", outcome)
    assert len(replica.requests["CancelAcquire"]) == 1


@pytest.mark.parametrize(("met", "reason"), [("WAITER", "NO_AVAILABLE_WORKER"), ("ABSENT", "NOT_ACCEPTED")])
def test_waiter_that_was_still_queued_reports_no_available_worker(met, reason):
    async def follow(replica):
        cluster = Cluster([replica.endpoint], fixed=True)
        request = lease_pb2.AcquireWorkerRequest(pool="pools/ci")
        request.wait.seconds = 5
        election = remuda.Unavailable("NOT_ACCEPTED", "no leader", grpc.StatusCode.UNAVAILABLE, "unknown")
        with await cluster.ticket(waits=True) as ticket:
            error = await _acquire._resolve_failure(cluster, ticket, request, election)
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
            await asyncio.to_thread(until, lambda: replica.requests["AcquireWorker"])
            waiting.cancel()
            with pytest.raises(asyncio.CancelledError):
                await waiting
            is_cancelled.set()

    with Replica(AcquireWorker=wait) as replica:
        asyncio.run(run(replica))
        acquire, cancelled = replica.requests["AcquireWorker"][0], replica.requests["CancelAcquire"][0]
    assert cancelled.acquire_request_id == acquire.request.request_id


def renew_until(lease_ended):
    """Return a script that grants frequent renewals until the event `lease_ended` is set."""

    def respond(request, before):
        response = renew_soon(request, before)
        if lease_ended.is_set():
            response.results[0].refused = "LEASE_ENDED"
        return response

    return respond


def test_lost_lease_raises_unless_another_exception_is_active():
    lease_ended = threading.Event()
    lost = [Refusal("FAILED_PRECONDITION", "LEASE_ENDED", cause="LEASE_EXPIRED")]
    replica = Replica(RenewLeases=renew_until(lease_ended), ReturnWorker=lost)
    with replica, remuda.connect(replica.endpoint) as client:
        with pytest.raises(remuda.LeaseLost, match="LEASE_ENDED"), client.lease("ci"):
            pass
        with pytest.raises(ZeroDivisionError), client.lease("ci") as worker:
            # If the lease ended any earlier, `lease` itself could report that.
            lease_ended.set()
            until(lambda: worker._inner._lease.error)
            with pytest.raises(remuda.LeaseLost):
                worker.check()
            raise ZeroDivisionError


def test_lease_never_appears_returned_while_its_loss_is_logged(monkeypatch):
    lease_ended = threading.Event()
    appeared_returned = []
    with Replica(RenewLeases=renew_until(lease_ended)) as replica, remuda.connect(replica.endpoint) as client:
        with pytest.raises(remuda.LeaseLost), client.lease("ci") as worker:
            monkeypatch.setattr(
                _lease.log, "warning", lambda *_: appeared_returned.append(worker._inner._is_given_up())
            )
            lease_ended.set()
            until(lambda: worker._inner._lease.error)
    assert appeared_returned == [False]


def test_worker_of_an_interrupted_job_is_returned():
    def interrupt(request, before):
        response = renew(request, before)
        response.results[0].renew_after.FromMilliseconds(1)
        response.results[0].interrupted = before > 0
        return response

    with Replica(RenewLeases=interrupt) as replica, remuda.connect(replica.endpoint) as client:
        with pytest.raises(remuda.Interrupted), client.lease("ci") as worker:
            until(lambda: worker._inner._lease.error)
            worker.run(["true"])
        assert worker.returned


def test_repeated_return_succeeds_after_the_cluster_forgot_its_response():
    ended = Refusal("FAILED_PRECONDITION", "LEASE_ENDED", cause="RETURNED", job_id="j", **{"return": "r"})
    with Replica(ReturnWorker=[ended]) as replica, remuda.connect(replica.endpoint) as client:
        assert client.lease("ci", job="j").give_back() == "r"
        with pytest.raises(remuda.LeaseLost):
            client.lease("ci", job="another").give_back()


@pytest.mark.parametrize("ending", ["returned", "returned by job", "detached", "closed"])
def test_worker_that_was_given_up_cannot_be_entered(ending, monkeypatch):
    async def enter(held):
        async with held:
            pytest.fail("the block ran without a lease")

    by_job = [lease_pb2.ReturnWorkerToPoolResponse(header=HEADER, return_name="r", epoch=7)]
    with Replica(ReturnWorkerToPool=by_job) as replica, remuda.connect(replica.endpoint) as client:
        worker = client.lease("ci")
        if ending == "returned":
            worker.give_back()
        elif ending == "returned by job":
            client.return_worker_to_pool(worker.name, worker.job, epoch=worker.epoch, wait=0)
        else:
            (worker.detach if ending == "detached" else client.close)()
            monkeypatch.setattr("remuda._worker.boot_time", lambda: float("inf"))

        for held in (worker, remuda.Workers(aio.Workers([worker._inner]))):
            with pytest.raises(remuda.LeaseLost), held:
                pytest.fail("the block ran without a lease")
            with pytest.raises(remuda.LeaseLost):
                asyncio.run(enter(held._inner))


def test_group_can_be_entered_after_one_worker_was_returned():
    with Replica() as replica, remuda.connect(replica.endpoint) as client:
        workers = remuda.Workers(aio.Workers(client.lease("ci")._inner for _ in range(2)))
        workers[0].give_back()

        with workers:
            workers[1].check()
        assert workers[1].returned


@pytest.mark.parametrize("outcome", ["broken", "do_not_reuse", "failure"])
def test_end_of_the_block_repeats_an_outcome_that_was_not_delivered(outcome, monkeypatch):
    async def time_out(*_):
        raise remuda.Unavailable("DEADLINE_PASSED", "no replica responded")

    with Replica() as replica, remuda.connect(replica.endpoint) as client:
        with client.lease("ci") as worker, monkeypatch.context() as outage, pytest.raises(remuda.Unavailable):
            outage.setattr(_lease.Lease, "_send_return", time_out)
            worker.give_back(outcome)

        assert f"JOB_OUTCOME_{outcome.upper()}" in str(replica.requests["ReturnWorker"][-1])


def test_return_outcome_stays_unknown_if_the_retry_is_refused():
    lost = Refusal("UNAVAILABLE", "OUTCOME_UNKNOWN", "unknown")
    refused = [Refusal("FAILED_PRECONDITION", reason) for reason in ("REQUEST_TOO_OLD", "STALE_LEASE")]
    with Replica(ReturnWorker=[lost, *refused]) as replica, remuda.connect(replica.endpoint) as client:
        with pytest.raises(remuda.LeaseLost) as raised:
            client.lease("ci").give_back()
    assert raised.value.outcome == "unknown"


def renew_soon(request, before):
    response = renew(request, before)
    response.results[0].renew_after.FromMilliseconds(10)
    return response


def test_unreferenced_worker_is_not_renewed(new_renewal_tasks):
    with Replica(RenewLeases=renew_soon) as replica, remuda.connect(replica.endpoint) as client:
        worker = client.lease("ci")
        until(lambda: len(replica.requests["RenewLeases"]) > 3)
        assert new_renewal_tasks()
        del worker
        until(lambda: not new_renewal_tasks())


def test_discarded_exception_does_not_keep_a_lease_renewed(new_renewal_tasks):
    ended = [execution_pb2.AttachExecutionResponse(exit=execution_pb2.ExitStatus(code=3))]

    def fail(client, expected):
        with pytest.raises(expected):
            client.lease("ci").run(["false"], check=True)

    gc.disable()
    try:
        with Replica(
            Execute=[execution_pb2.ExecuteResponse()], AttachExecution=ended, RenewLeases=renew_soon
        ) as replica:
            serve_agent_too(replica)
            with remuda.connect(replica.endpoint) as client:
                fail(client, subprocess.CalledProcessError)
                replica.scripts["Execute"] = [Refusal("FAILED_PRECONDITION", "STALE_LEASE")]
                fail(client, remuda.LeaseLost)
                until(lambda: not new_renewal_tasks())
    finally:
        gc.enable()


def test_renewal_stops_after_a_cancelled_return_or_a_closed_client(new_renewal_tasks):
    finished = threading.Event()

    def hang(*_):
        finished.wait(60)
        return lease_pb2.ReturnWorkerResponse()

    async def run(replica):
        client = aio.connect(replica.endpoint)
        worker = await client.lease("ci")
        returning = asyncio.create_task(worker.__aexit__(None, None, None))
        await asyncio.to_thread(until, lambda: replica.requests["ReturnWorker"])
        returning.cancel()
        await asyncio.wait({returning})
        finished.set()
        await asyncio.to_thread(until, lambda: not new_renewal_tasks())
        other = await client.lease("ci")
        assert new_renewal_tasks()
        await client.close()
        await asyncio.to_thread(until, lambda: not new_renewal_tasks())
        return worker, other

    with Replica(RenewLeases=renew_soon, ReturnWorker=hang) as replica:
        assert asyncio.run(run(replica))


def test_renewal_is_retried_after_an_unexpected_error():
    def fail_second_renewal(request, before):
        return renew_soon(request, before) if before != 1 else lease_pb2.RenewLeasesResponse()

    with (
        Replica(RenewLeases=fail_second_renewal) as replica,
        remuda.connect(replica.endpoint) as client,
        client.lease("ci"),
    ):
        until(lambda: len(replica.requests["RenewLeases"]) > 3)


def test_write_after_a_cancelled_write_uses_the_right_offset():
    received, finished = bytearray(), threading.Event()

    def take(request, before):
        received.extend(request.data[len(received) - request.offset :])
        if before == 0:
            finished.wait(60)
        return execution_pb2.WriteInputResponse(accepted=len(received))

    async def run(replica):
        async with aio.connect(replica.endpoint) as client:
            worker = await client.lease("ci")
            execution = worker._execution(Sink(subprocess.DEVNULL, None), Sink(subprocess.DEVNULL, None))
            writing = asyncio.create_task(execution.write(b"one "))
            await asyncio.to_thread(until, lambda: received)
            writing.cancel()
            await asyncio.wait({writing})
            finished.set()
            await execution.write(b"and two", end=True)

    with Replica(WriteInput=take) as replica:
        serve_agent_too(replica)
        asyncio.run(run(replica))
    assert received == b"one and two"


def test_several_workers_are_leased_together_or_not_at_all():
    def acquire(request, before):
        response = grant(request, before)
        if request.pool == "pools/ci":
            response.leases.extend([response.lease, response.lease])
            response.leases[1].worker = f"{WORKER}0"
            response.leases[1].worker_labels["os"] = "linux"
        return response

    with Replica(AcquireWorker=acquire) as replica, remuda.connect(replica.endpoint, holder="alice") as client:
        assert client.lease_all(0, "ci") == []
        with client.lease_all(2, "ci", job="pair") as workers:
            assert [worker.name for worker in workers] == [WORKER, f"{WORKER}0"]
            assert workers[1].labels == {"os": "linux"}
        returned = replica.requests["ReturnWorker"]
        assert {each.worker for each in returned} == {WORKER, f"{WORKER}0"}
    [request] = replica.requests["AcquireWorker"]
    assert (request.count, request.holder) == (2, "alice")


@pytest.mark.parametrize("level", [0, 7])
def test_nothing_is_written_to_a_cluster_below_level_8(level):
    with Replica(GetTime=[GetTimeResponse(feature_level=level, header=HEADER)]) as replica:
        with remuda.connect(replica.endpoint) as client, pytest.raises(remuda.Error, match="UPGRADE_UNFINISHED"):
            client.lease("ci")
    assert not replica.requests["AcquireWorker"]


def test_the_level_of_a_lagging_replica_is_checked_again():
    times = [GetTimeResponse(feature_level=level, header=HEADER) for level in (1, 8)]
    with Replica(GetTime=times) as replica, remuda.connect(replica.endpoint) as client, client.lease("ci") as worker:
        assert worker.name == WORKER


def test_old_agent_runs_only_the_first_command_of_a_lease():
    def execute(request, _):
        if not request.HasField("lease"):
            raise Refusal("INVALID_ARGUMENT", "INVALID_FIELD", field="lease")
        return execution_pb2.ExecuteResponse()

    ended = [execution_pb2.AttachExecutionResponse(exit=execution_pb2.ExitStatus())]
    with Replica(Execute=execute, AttachExecution=ended) as replica:
        serve_agent_too(replica)
        with remuda.connect(replica.endpoint) as client, client.lease("ci") as worker:
            assert worker.run(["true"]).returncode == 0
            for call in (worker.run, worker.start, worker.upload):
                with pytest.raises(remuda.Error, match="AGENT_TOO_OLD"):
                    call("file")


def test_command_is_killed_if_its_output_cannot_be_written():
    scripts = {
        "Execute": [execution_pb2.ExecuteResponse()],
        "AttachExecution": [execution_pb2.AttachExecutionResponse(stdout=execution_pb2.OutputChunk(data=b"y"))],
        "SignalExecution": [execution_pb2.SignalExecutionResponse()],
    }
    with Replica(**scripts) as replica:
        serve_agent_too(replica)
        with remuda.connect(replica.endpoint) as client, client.lease("ci") as worker:
            with Path("/dev/full").open("wb", buffering=0) as full, pytest.raises(OSError, match="No space left"):
                worker.run(["yes"], stdout=full)
    assert [request.signal for request in replica.requests["SignalExecution"]] == [9]


def test_zero_timeout_signals_the_command_only_after_it_has_started(monkeypatch):
    monkeypatch.setattr(_execution, "CLEANUP_TIMEOUT", 60)
    monkeypatch.setattr(_execution, "TERMINATE_GRACE_PERIOD", 60)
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
        serve_agent_too(replica)
        with remuda.connect(replica.endpoint) as client, client.lease("ci") as worker:
            with pytest.raises(subprocess.TimeoutExpired):
                worker.run(["sleep", "60"], timeout=0)
    assert signals == [(15, True)]


@pytest.mark.parametrize(
    ("is_running", "milliseconds", "ending", "has_timed_out"),
    [
        # The agent's clock starts at another moment and runs at another speed, so it can show less than the timeout.
        (True, 1, {}, True),
        # An outage can delay the result of a command that has exited by itself.
        (False, 1, {}, False),
        (False, 9000, {}, True),
        # A command counts as running while the agent waits for a background process to close its output.
        (True, 1, {"output_left_open": True}, False),
        (True, 1, {"output_left_open": True, "signal": 15}, True),
        (True, 9000, {"output_left_open": True}, True),
    ],
)
def test_command_times_out_if_it_had_to_be_stopped_or_took_too_long(is_running, milliseconds, ending, has_timed_out):
    took = {"seconds": milliseconds // 1000, "nanos": milliseconds % 1000 * 10**6}
    exit_status = execution_pb2.ExitStatus(took=took, **ending)
    state = execution_pb2.GetExecutionResponse(running=is_running, exit=None if is_running else exit_status)
    has_ended = threading.Event()

    def get_state(*_):
        if "Execute" in replica.requests and not is_running:
            has_ended.set()
        return state

    def stop(*_):
        has_ended.set()
        return execution_pb2.SignalExecutionResponse()

    def follow(*_):
        until(has_ended.is_set)
        return execution_pb2.AttachExecutionResponse(exit=exit_status)

    start = [execution_pb2.ExecuteResponse()]
    with Replica(Execute=start, GetExecution=get_state, SignalExecution=stop, AttachExecution=follow) as replica:
        serve_agent_too(replica)
        with remuda.connect(replica.endpoint) as client, client.lease("ci") as worker:
            with pytest.raises(subprocess.TimeoutExpired) if has_timed_out else nullcontext():
                worker.run(["make"], timeout=1)


@pytest.mark.parametrize("size", [3, 0])
def test_write_succeeds_if_the_command_read_it_before_exiting(size):
    finished = threading.Event()

    def take(*_):
        finished.wait(60)
        return execution_pb2.WriteInputResponse(accepted=3)

    def follow(*_):
        until(lambda: replica.requests["WriteInput"])
        return execution_pb2.AttachExecutionResponse(exit=execution_pb2.ExitStatus(stdin_bytes=size))

    scripts = {"Execute": [execution_pb2.ExecuteResponse()], "WriteInput": take, "AttachExecution": follow}
    with Replica(**scripts) as replica:
        serve_agent_too(replica)
        with remuda.connect(replica.endpoint) as client, client.lease("ci") as worker:
            process = worker.start(["head", "-c3"], stdin=subprocess.PIPE)
            try:
                with nullcontext() if size else pytest.raises(BrokenPipeError):
                    process.write("end")
            finally:
                finished.set()


def test_unbuffered_file_receives_all_output():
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
    assert replica.requests["AcquireWorker"][0].holder == f"alice@{socket.gethostname()}"[:64]


@pytest.mark.parametrize(("epoch", "is_named"), [(7, True), (8, False)])
def test_error_names_a_loopback_agent_that_rejects_a_current_lease(epoch, is_named):
    lease = lease_pb2.GetLeaseResponse(lease={"epoch": epoch})
    with Replica(Execute=[Refusal("FAILED_PRECONDITION", "STALE_LEASE")], GetLease=[lease]) as replica:
        serve_agent_too(replica)
        with remuda.connect(replica.endpoint) as client, pytest.raises(remuda.LeaseLost) as raised:
            with client.lease("ci") as worker:
                worker.run(["true"])
    assert (replica.endpoint in raised.value.message) == is_named


@pytest.mark.parametrize(
    ("unclaimed", "delay", "renews_first"), [(False, 0, False), (True, 0, True), (False, 1.1, True)]
)
def test_a_lease_is_renewed_first_only_if_it_is_unclaimed_or_its_grant_may_be_old(unclaimed, delay, renews_first):
    def grant_briefly(request, before):
        time.sleep(delay)
        response = grant(request, before)
        response.lease.MergeFrom(type(response.lease)(remaining={"seconds": 4}, renew_after={"seconds": 1}))
        response.lease.unclaimed = unclaimed
        return response

    with (
        Replica(AcquireWorker=grant_briefly) as replica,
        remuda.connect(replica.endpoint) as client,
        client.lease("ci", wait=60) as worker,
    ):
        assert bool(replica.requests["RenewLeases"]) == renews_first
        worker.check()
        until(lambda: replica.requests["RenewLeases"])
