"""A client outlives the replicas that it was configured with, and an outage of DNS."""

import json
import socket
import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
from fake import Replica

import remuda
from remuda._endpoints import Endpoints
from remuda._login import CONFLICTING_VARIABLES
from remuda._replicas_file import SavedReplicas
from remuda.v1.cluster_pb2 import GetTimeRequest, GetTimeResponse
from remuda.v1.pool_pb2 import ListPoolsRequest, ListPoolsResponse
from remuda_testbed import Dev, until


@pytest.fixture
def login(executable: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[tuple[Dev, Path]]:
    """Start three secure replicas, and yield them with the file of a login `prod` that lists only the first."""
    for name in ("REMUDA_CLUSTER", *CONFLICTING_VARIABLES):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    with Dev("--secure", "--no-restart", replicas=3, workers=0) as dev:
        invite = dev.run("account", "create", "alice", "--role=client", "--invite", "--advertise", dev.endpoints[0])
        subprocess.run([executable, "login", "prod", "-"], input=invite, text=True, check=True, capture_output=True)
        yield dev, tmp_path / "remuda/clusters/prod.json"


def list_pools() -> ListPoolsResponse:
    with remuda.connect(cluster="prod") as client:
        return client.call(ListPoolsRequest(), ListPoolsResponse)


def test_login_learns_replicas_and_shares_them_with_the_command_line(login: tuple[Dev, Path], executable: str) -> None:
    dev, path = login
    saved = path.with_suffix(".replicas")
    until(lambda: list_pools() and saved.exists())
    assert len(json.loads(saved.read_text())["replicas"]) == len(dev.endpoints)

    assert dev.kill("replica", 1)
    assert list_pools().header.served_by != 1
    subprocess.run([executable, "--cluster=prod", "pool", "list"], check=True, capture_output=True)

    subprocess.run([executable, "logout", "prod"], check=True, capture_output=True)
    assert not list(path.parent.iterdir())


def test_saved_replicas_need_the_same_endpoints_and_the_same_cluster() -> None:
    saved = SavedReplicas("ours", ["a:1"], ["a:1", "b:1"])
    for other in (Endpoints(["balancer:1"]), Endpoints(["a:1"], fixed=True)):
        other.restore(saved)
        other.record_replicas(saved.replicas)
        assert other.replicas == []

    endpoints = Endpoints(["a:1"])
    endpoints.restore(saved)
    assert endpoints.choose({"a:1"}) == "b:1"
    assert not endpoints.identity.is_verified("b:1")
    assert not endpoints.identity.record("b:1", "another", is_serving=True)

    endpoints.record_replicas(["c:1", "not:an:endpoint"])
    assert endpoints.choose({"a:1", "c:1"}) is None
    assert endpoints.replicas == ["c:1"]


@pytest.mark.parametrize("hangs", [False, True])
def test_last_known_address_is_used_while_lookups_fail(monkeypatch: pytest.MonkeyPatch, *, hangs: bool) -> None:
    # gRPC cannot resolve this name, and asks no server about it, because its label is too long for DNS.
    name = "r" * 64
    results = [socket.getaddrinfo("127.0.0.1", None)]
    finished = threading.Event()

    def resolve_once(*_: object, **__: object) -> object:
        if threading.current_thread().name == "remuda-lookup" and results:
            return results.pop()
        if hangs:
            finished.wait()
        raise socket.gaierror

    monkeypatch.setattr(socket, "getaddrinfo", resolve_once)
    with Replica() as replica, remuda.connect(replica.endpoint.replace("127.0.0.1", name)) as client:
        try:
            assert client.call(GetTimeRequest(), GetTimeResponse).header.cluster_id == "test"
        finally:
            finished.set()
