"""Tests the pytest plugin, mostly by running small test suites in subprocesses."""

import re
import threading
from collections import defaultdict
from itertools import pairwise
from types import SimpleNamespace

import pytest
from fake import Replica

import remuda
from pytest_remuda import Lease, Leases
from remuda.v1.lease_pb2 import JOB_OUTCOME_FAILURE, JOB_OUTCOME_SUCCESS, GetReturnResponse, Return
from remuda.v1.worker_pb2 import ResumeWorkerRequest, ResumeWorkerResponse

pytestmark = pytest.mark.usefixtures("cluster")


def test_scope_option_controls_worker_sharing(pytester):
    pytester.makepyfile("""
        def test_one(remuda_worker, record_property):
            record_property("epoch", remuda_worker.epoch)

        def test_other(remuda_worker, record_property):
            record_property("epoch", remuda_worker.epoch)
    """)
    for scope, leases in (("function", 2), ("module", 1), ("session", 1)):
        result = pytester.runpytest_subprocess(f"--remuda-scope={scope}", "--junitxml=report.xml")
        result.assert_outcomes(passed=2)
        result.stdout.fnmatch_lines([f"{leases} leases of * workers, {leases} returned clean"])
        report = (pytester.path / "report.xml").read_text()
        assert len(set(re.findall('name="epoch" value="([0-9]+)"', report))) == leases
        assert len(re.findall('name="remuda_worker" value="pools/default/workers/w-[0-9]"', report)) == 2


def test_report_names_the_broken_worker_of_a_custom_fixture(pytester, cluster):
    pytester.makepyfile("""
        import pytest

        @pytest.fixture(scope="module")
        def phone(remuda_lease):
            with remuda_lease(selector="os=linux") as worker:
                yield worker
                worker.give_back("broken")

        def test_with(phone):
            assert phone.labels["os"] == "android"

        def test_without():
            assert False
    """)
    result = pytester.runpytest_subprocess()
    result.assert_outcomes(failed=2)
    result.stdout.fnmatch_lines(["*Remuda worker*", "pools/default/workers/w-*", "*test_without*"])
    result.stdout.fnmatch_lines(["1 leases of 1 workers, 0 returned clean", "*maintenance DECLARED_BROKEN*::test_with"])
    assert result.stdout.str().count("- Remuda worker -") == 1
    for worker in cluster.client.workers("default"):
        if worker.maintenance.reason:
            cluster.client.call(ResumeWorkerRequest(name=worker.name), ResumeWorkerResponse)


def test_lease_of_an_xdist_process_that_exits_early_is_counted_once(pytester):
    pytester.makepyfile("""
        import pytest

        def test_exit(remuda_worker):
            pytest.exit("no more")
    """)
    result = pytester.runpytest_subprocess("-n1")
    result.stdout.fnmatch_lines(["1 leases of 1 workers, 1 returned clean"])


@pytest.mark.parametrize(
    ("option", "outcomes"),
    [
        ("--remuda-scope=function", [JOB_OUTCOME_SUCCESS, JOB_OUTCOME_FAILURE]),
        ("--remuda-scope=session", [JOB_OUTCOME_FAILURE]),
        ("-n1", [JOB_OUTCOME_SUCCESS, JOB_OUTCOME_FAILURE]),
    ],
)
def test_ctrl_c_fails_the_jobs_that_it_interrupts(pytester, monkeypatch, option, outcomes):
    pytester.makepyfile("""
        def test_finished(remuda_worker):
            pass

        def test_interrupted(remuda_worker):
            raise KeyboardInterrupt
    """)
    with Replica(GetReturn=[GetReturnResponse(ret=Return(result=Return.RESULT_ACCEPTED))]) as replica:
        monkeypatch.setenv("REMUDA_ENDPOINTS", replica.endpoint)
        assert pytester.runpytest_subprocess(option).ret == pytest.ExitCode.INTERRUPTED
    assert [request.outcome for request in replica.requests["ReturnWorker"]] == outcomes


def test_unreachable_cluster_fails_later_tests_immediately():
    calls = []

    def lease(pool, **_):
        calls.append(pool)
        raise remuda.Unavailable("UNREACHABLE", "no connection")

    leases = Leases(SimpleNamespace(getoption=lambda name: name))
    leases._client = SimpleNamespace(lease=lease)
    with pytest.raises(remuda.Unavailable):
        leases.lease()
    for _ in range(3):
        with pytest.raises(
            pytest.fail.Exception, match="an earlier attempt to reach the cluster failed: no connection"
        ):
            leases.lease()
    assert calls == ["remuda_pool"]


def test_summary_queries_an_unreachable_cluster_only_once():
    calls = []

    def wait_return(name, _):
        calls.append(name)
        raise remuda.Unavailable("UNREACHABLE", "no connection")

    leases = Leases(SimpleNamespace())
    leases._client = SimpleNamespace(wait_return=wait_return)
    leases._all = [Lease(SimpleNamespace(name=name, returned=f"{name}/returns/1"), "") for name in ("w-1", "w-2")]
    leases.pytest_sessionfinish()
    assert calls == ["w-1/returns/1"]
    assert [(worker, verdict[:7]) for worker, _, verdict, _ in leases.rows] == [("w-1", "unknown"), ("w-2", "unknown")]


def test_large_suite_survives_crashes_of_the_leader_and_an_agent(pytester, killable_cluster):
    cluster = killable_cluster
    pytester.makepyfile("""
        import pytest

        @pytest.mark.parametrize("number", range(50))
        def test_job(remuda_worker, number):
            done = remuda_worker.run(f"sleep 0.2; echo {number} $REMUDA_EPOCH", shell=True, capture_output=True, text=True)
            assert done.stdout == f"{number} {remuda_worker.epoch}\\n"
    """)

    since = cluster.client.events(follow=False)
    # After the watch has caught up, its token marks the current revision.
    list(since)

    def kill():
        leases = (event for event in cluster.client.events(since=since.token) if event.kind == "WORKER_LEASED")
        for number, _ in enumerate(leases):
            if number == 10:
                cluster.kill_leader()
            if number == 20:
                cluster.kill("agent", 1)
                return

    killing = threading.Thread(target=kill, daemon=True)
    killing.start()
    result = pytester.runpytest_subprocess("-n8", "-v")
    result.assert_outcomes(passed=50)
    result.stdout.fnmatch_lines(["50 leases of [1-4] workers, 50 returned clean"])
    killing.join(30)
    assert not killing.is_alive(), "the leader and the agent were not both killed"
    holders = defaultdict(list)
    for event in cluster.client.events(since=since.token, follow=False):
        if event.kind in ("WORKER_LEASED", "WORKER_RETURNING"):
            holders[event.worker].append((event.kind, event.epoch))
    for events in holders.values():
        for (kind, epoch), (then, next_epoch) in pairwise(events):
            assert {kind, then} == {"WORKER_LEASED", "WORKER_RETURNING"}
            assert kind == "WORKER_RETURNING" or epoch == next_epoch
