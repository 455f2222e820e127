"""Tests that a token which is refused for good ends a lease, and that temporary failures do not."""

import pytest
from fake import HEADER, Refusal, Replica, renew

import remuda
from remuda import _lease
from remuda.v1.lease_pb2 import GetReturnResponse, RenewLeasesResponse, Return
from remuda_testbed import Dev, until

TOKEN = f"remuda_ci_{'1' * 64}"
UNKNOWN = Refusal("UNAUTHENTICATED", "TOKEN_UNKNOWN")


def renewals(*failures):
    """Return a script that grants the first renewal, responds with `failures`, and then grants renewals again."""

    def respond(request, before):
        if 0 < before <= len(failures) and failures[before - 1]:
            return failures[before - 1]
        response = renew(request, before)
        response.results[0].renew_after.FromMilliseconds(50)
        return response

    return respond


def is_lost(worker):
    try:
        worker.check()
    except remuda.Error as exc:
        return isinstance(exc, remuda.LeaseLost)
    return False


@pytest.fixture
def no_grace(monkeypatch):
    """Make the second denied renewal in a row end the lease."""
    monkeypatch.setattr(_lease, "MAX_DENIAL_GRACE", 0)


@pytest.mark.usefixtures("executable", "no_grace")
@pytest.mark.parametrize("flags", [["--keep-jobs"], ["--stop"]])
def test_holder_with_a_removed_account_stops_and_confirms(flags):
    with Dev("--secure", workers=1) as dev:
        ca = dev.data / "certs/ca.pem"
        dev.run("pool", "create", "db", "--set=lease.stop_grace=10m")
        dev.run("account", "create", "lab", "--role=join", "--out=join.token")
        dev.run("account", "create", "alice", "--role=client", "--out=alice.token")
        settings = f"endpoints = {dev.endpoints}\nca = '{ca}'\njoin_file = 'join.token'\nstate_dir = 'agent'\n"
        settings += "commands = false\nworkers = [{ pool = 'db', name = 'db-1' }]\n"
        dev.start("agent", "--config", dev.file("agent.toml", settings))

        with remuda.connect(dev.endpoints, ca=ca, token_file=dev.directory / "alice.token") as client:
            with pytest.raises(remuda.LeaseLost, match="TOKEN_UNKNOWN"):
                with client.lease("db", wait=60, ttl=3600) as worker:
                    dev.run("account", "remove", "alice", *flags)
                    # Skip to the next renewal, by which time the client has to ask for the log time again.
                    worker._inner._lease.cluster.clock.forget()
                    worker._inner._lease.renew_at = 0
                    until(lambda: is_lost(worker), what="the end of the lease")

        # Without the holder's confirmation, this would take an hour.
        dev.until("db/db-1", "AVAILABLE")


@pytest.mark.usefixtures("no_grace")
@pytest.mark.parametrize("reason", ["TOKEN_UNKNOWN", "TOKEN_EXPIRED", "TOKEN_NEEDED", "ROLE_MISSING"])
def test_denied_renewals_end_the_lease_even_if_the_return_fails(reason):
    denied = Refusal("PERMISSION_DENIED" if reason == "ROLE_MISSING" else "UNAUTHENTICATED", reason)
    replica = Replica(RenewLeases=renewals(denied, denied), ReturnWorker=[Refusal("INTERNAL", "INTERNAL")])
    with replica, remuda.connect(replica.endpoint, token=TOKEN) as client:
        with pytest.raises(remuda.LeaseLost, match=reason), client.lease("ci") as worker:
            until(lambda: is_lost(worker), what="the end of the lease")


@pytest.mark.usefixtures("no_grace")
@pytest.mark.parametrize(
    "failures",
    [
        pytest.param([UNKNOWN, None, UNKNOWN], id="isolated refusals"),
        pytest.param([Refusal("UNAUTHENTICATED")] * 3, id="proxy"),
        pytest.param([UNKNOWN, *[Refusal("RESOURCE_EXHAUSTED", "TOO_MANY_CALLS")] * 2], id="overload"),
        pytest.param([UNKNOWN, *[Refusal("UNAVAILABLE", "NO_LEADER")] * 3], id="outage"),
    ],
)
def test_lease_survives_temporary_failures(failures):
    with Replica(RenewLeases=renewals(*failures)) as replica:
        with remuda.connect(replica.endpoint, token=TOKEN) as client, client.lease("ci") as worker:
            until(lambda: len(replica.requests["RenewLeases"]) > len(failures) + 2)
            worker.check()


@pytest.mark.usefixtures("no_grace")
@pytest.mark.parametrize("has_accounts", [True, False])
def test_restored_cluster_can_end_a_lease_but_an_empty_one_cannot(has_accounts):
    def refusal(cluster, revision):
        if has_accounts:
            return Refusal("UNAUTHENTICATED", "TOKEN_UNKNOWN", cluster_id=cluster, revision=str(revision))
        header = {"cluster_id": cluster, "revision": revision}
        return RenewLeasesResponse(header=header, results=[{"refused": "WORKER_NOT_FOUND"}])

    replica = Replica(RenewLeases=renewals(*[refusal("empty", 50)] * 3, *[refusal("restored", 1 << 32)] * 2))
    with replica, remuda.connect(replica.endpoint, token=TOKEN) as client:
        with pytest.raises(remuda.LeaseLost), client.lease("ci") as worker:
            until(lambda: is_lost(worker), what="the end of the lease")
    assert len(replica.requests["RenewLeases"]) > 4


def test_lease_survives_the_replacement_of_its_token_file(tmp_path, monkeypatch):
    monkeypatch.setattr(_lease, "MIN_DENIAL_GRACE", 60)
    monkeypatch.setattr(_lease, "MAX_DENIAL_GRACE", 60)
    file = tmp_path / "token"
    file.write_text(TOKEN)
    new = TOKEN.replace("1", "2")
    changes = {1: file.unlink, 2: file.touch, 3: lambda: file.write_text(new[:20]), 4: lambda: file.write_text(new)}

    def respond(request, before):
        if before in changes:
            changes[before]()
            return UNKNOWN
        return renewals()(request, before)

    with Replica(RenewLeases=respond) as replica:
        with remuda.connect(replica.endpoint, token_file=file) as client, client.lease("ci") as worker:
            until(lambda: len(replica.requests["RenewLeases"]) > 6)
            worker.check()
    assert replica.tokens[-1] == f"Bearer {new}"


def test_return_reports_a_lease_that_the_cluster_has_forgotten():
    with Replica(ReturnWorker=[UNKNOWN, Refusal("UNAUTHENTICATED", "TOKEN_NEEDED")]) as replica:
        with remuda.connect(replica.endpoint, token=TOKEN) as client:
            with pytest.raises(remuda.LeaseLost), client.lease("ci"):
                pass
    assert replica.tokens[-1] is None


SHARED_WORKER_TESTS = """
import pathlib, time, pytest, remuda

remuda._lease.MAX_DENIAL_GRACE = 0

@pytest.fixture(scope="class", params={params})
def database(remuda_lease):
    with remuda_lease() as worker:
        yield worker

@pytest.fixture
def table(database):
    pathlib.Path("fixture-ran").touch()

class TestLostLease:
    def test_loses_the_lease(self, database):
        pathlib.Path("refuse").touch()
        with pytest.raises(remuda.LeaseLost):
            for _ in range(600):
                database.check()
                time.sleep(0.1)
        pathlib.Path("refuse").unlink()

    def test_does_not_run(self, table):
        pathlib.Path("test-ran").touch()

    def test_needs_no_worker(self):
        pass

class TestNewLease:
    def test_runs(self, database):
        database.check()
"""


@pytest.mark.parametrize("params", [None, ["a"]])
def test_plugin_runs_no_more_tests_on_a_lost_worker(params, pytester, monkeypatch):
    def respond(request, before):
        return UNKNOWN if (pytester.path / "refuse").exists() else renewals()(request, before)

    accepted = GetReturnResponse(header=HEADER, ret={"result": Return.RESULT_ACCEPTED})
    with Replica(RenewLeases=respond, GetReturn=[accepted]) as replica:
        replica.scripts["ReturnWorker"].insert(0, Refusal("FAILED_PRECONDITION", "STALE_LEASE"))
        monkeypatch.setenv("REMUDA_ENDPOINTS", replica.endpoint)
        pytester.makepyfile(SHARED_WORKER_TESTS.format(params=params))
        result = pytester.runpytest_subprocess()

    assert result.parseoutcomes()["passed"] == 3
    result.stdout.fnmatch_lines(["*LeaseLost*can no longer be renewed*"])
    assert not (pytester.path / "test-ran").exists()
    assert params or not (pytester.path / "fixture-ran").exists()
