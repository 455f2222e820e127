"""Clusters for the tests: `remuda dev` from the executable that REMUDA_TEST_EXECUTABLE names.

All pytest processes share one cluster. A test that kills replicas or agents gets its own.
"""

import os
from pathlib import Path
from types import SimpleNamespace

import pytest

import remuda
from remuda.v1.cluster_pb2 import GetClusterStatusRequest, GetClusterStatusResponse
from remuda_testbed import Dev, until
from remuda_testbed.machine import log_directories

pytest_plugins = ["pytester"]

DIRECTORY_VARIABLE = "REMUDA_TEST_FOLDER"


def pytest_configure(config):
    # xdist processes inherit the cluster through the environment, and the Rust scenario test passes its own that way.
    if DIRECTORY_VARIABLE in os.environ:
        log_directories.append(Path(os.environ[DIRECTORY_VARIABLE]))
    elif os.environ.get("REMUDA_TEST_EXECUTABLE"):
        dev = Dev(replicas=3, workers=4)
        config.add_cleanup(dev.close)
        os.environ.update({"REMUDA_ENDPOINTS": " ".join(dev.endpoints), DIRECTORY_VARIABLE: str(dev.directory)})


@pytest.fixture(autouse=True)
def _outside_the_sources(monkeypatch, tmp_path_factory):
    """Make programs that tests start import the installed package. `python -c` prefers its working directory."""
    monkeypatch.chdir(tmp_path_factory.getbasetemp())


class KillableCluster(Dev):
    client: remuda.Client

    def leader(self):
        """Ask the client under test for the leader's id, and wait if an election is in progress."""
        return until(lambda: self.client.call(GetClusterStatusRequest(), GetClusterStatusResponse).leader_id)

    def kill_leader(self):
        until(lambda: self.kill("replica", self.leader()), 20, "a running leader")


@pytest.fixture
def executable():
    return os.environ.get("REMUDA_TEST_EXECUTABLE") or pytest.skip("REMUDA_TEST_EXECUTABLE is not set")


@pytest.fixture
def cluster():
    if DIRECTORY_VARIABLE not in os.environ:
        pytest.skip("REMUDA_TEST_EXECUTABLE is not set")
    with remuda.connect() as client:
        yield SimpleNamespace(client=client)


@pytest.fixture
def killable_cluster(executable, monkeypatch):  # noqa: ARG001
    """Start a cluster for one test and its subprocesses. Kills in the shared one would make other tests log warnings."""
    with KillableCluster(replicas=3, workers=4) as cluster:
        monkeypatch.setenv("REMUDA_ENDPOINTS", " ".join(cluster.endpoints))
        with remuda.connect() as cluster.client:
            yield cluster


@pytest.fixture
def worker(cluster):
    with cluster.client.lease(wait=60) as worker:
        yield worker
