"""Clusters for the tests: `remuda dev` from the executable that REMUDA_TEST_EXECUTABLE names.

All pytest processes share one cluster. A test that kills replicas or agents gets its own.
"""

import json
import os
import shutil
import signal
import subprocess
import tempfile
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

import remuda
from remuda.v1.cluster_pb2 import GetClusterStatusRequest, GetClusterStatusResponse

pytest_plugins = ["pytester"]

DIRECTORY_VARIABLE = "REMUDA_TEST_FOLDER"


@contextmanager
def dev_cluster(executable, port="0"):
    """Run `remuda dev`, and yield the environment variables that lead to it."""
    directory = Path(tempfile.mkdtemp(prefix="remuda-python-"))
    command = [executable, "dev", "--base-port", port, "--data-dir", directory / "dev"]
    with (directory / "log").open("w") as log:
        process = subprocess.Popen(command, stdout=log, stderr=log)
    try:
        deadline = time.monotonic() + 60
        while "ready\n" not in (log := (directory / "log").read_text()):
            if process.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"remuda dev is not ready:\n{log}")
            time.sleep(0.05)
        endpoints = " ".join(line for line in log.splitlines() if line.startswith("127.0.0.1:"))
        yield {"REMUDA_ENDPOINTS": endpoints, DIRECTORY_VARIABLE: str(directory)}
    finally:
        process.terminate()
        try:
            process.wait(60)
        finally:
            # This has an effect only if the wait timed out.
            process.kill()
            process.wait()
            shutil.rmtree(directory, ignore_errors=True)


def pytest_configure(config):
    executable = os.environ.get("REMUDA_TEST_EXECUTABLE")
    # xdist processes and the nested pytest runs of the plugin's tests inherit the cluster through the environment.
    if not executable or DIRECTORY_VARIABLE in os.environ:
        return
    cleanup = ExitStack()
    config.add_cleanup(cleanup.close)
    try:
        os.environ.update(cleanup.enter_context(dev_cluster(executable, os.environ.get("REMUDA_TEST_PORT", "0"))))
    except RuntimeError as exc:
        pytest.exit(str(exc), 1)


@pytest.fixture(autouse=True)
def _outside_the_sources(monkeypatch, tmp_path_factory):
    """Make programs that tests start import the installed package. `python -c` prefers its working directory."""
    monkeypatch.chdir(tmp_path_factory.getbasetemp())


class Cluster:
    """A cluster and a client of it."""

    def __init__(self, client):
        self.client = client


class KillableCluster(Cluster):
    """A cluster whose processes can be paused or killed. `remuda dev` restarts those that are killed."""

    def kill(self, role, number, signal_number=signal.SIGKILL):
        children = json.loads((Path(os.environ[DIRECTORY_VARIABLE]) / "dev/dev.json").read_text())["children"]
        found = [child["pid"] for child in children if (child["role"], child["id"]) == (role, str(number))]
        for pid in found:
            os.kill(pid, signal_number)
        return bool(found)

    @contextmanager
    def paused(self, role, number):
        """Stop a process until the end of the block. Its connections stay open."""
        assert self.kill(role, number, signal.SIGSTOP)
        try:
            yield
        finally:
            self.kill(role, number, signal.SIGCONT)

    def leader(self):
        """Return the leader's id, or 0 during an election."""
        return self.client.call(GetClusterStatusRequest(), GetClusterStatusResponse).leader_id

    def kill_leader(self):
        deadline = time.monotonic() + 20
        # An election may be in progress.
        while not self.kill("replica", self.leader()):
            assert time.monotonic() < deadline, "there is no leader"
            time.sleep(0.1)


@pytest.fixture
def cluster():
    if DIRECTORY_VARIABLE not in os.environ:
        pytest.skip("REMUDA_TEST_EXECUTABLE is not set")
    with remuda.connect() as client:
        yield Cluster(client)


@pytest.fixture
def killable_cluster(monkeypatch):
    """Start a cluster for one test and its subprocesses. Kills in the shared one would make other tests log warnings."""
    executable = os.environ.get("REMUDA_TEST_EXECUTABLE")
    if not executable:
        pytest.skip("REMUDA_TEST_EXECUTABLE is not set")
    with dev_cluster(executable) as variables:
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        with remuda.connect() as client:
            yield KillableCluster(client)


@pytest.fixture
def worker(cluster):
    with cluster.client.lease(wait=60) as worker:
        yield worker
