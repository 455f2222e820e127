"""Runs the guide "Use Remuda with your own scheduler" on three replicas with TLS and accounts.

The guide is one test, so that it needs only one cluster however pytest-xdist distributes the tests.
"""

import os
import shutil
import signal
import sys
import time
from contextlib import contextmanager
from pathlib import Path

import pytest
from guide import Guide

import remuda
from remuda.v1 import job_pb2, worker_pb2
from remuda.v1.lease_pb2 import Return
from remuda.v1.worker_pb2 import Worker
from remuda_testbed import Dev, until

ROOT = Path(__file__).parents[4]
GRPCURL = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "remuda/tools/grpcurl/bin"
PHONE = "pools/phones/workers/phone-1"
WINDOWS = "pools/windows/workers/win-1"
# The seconds without heartbeats after which the cluster ends a session, with a margin.
SESSION_TIMEOUT = 7
# Wraps the guide's `device` script, so that a test can hold up a cleaning.
SLOW_DEVICE = """#!/bin/sh
while [ "$1" = clean ] && [ -e "$DEVICES/hold" ]; do touch "$DEVICES/held"; sleep 0.1; done
exec "${0%/*}/bin/device" "$@"
"""


class Lab(Dev):
    """The guide's cluster, with the reader's shell and a client for the admin and the scheduler."""

    def set_up(self):
        self.environment["PATH"] = f"{GRPCURL}:{Path(sys.executable).parent}:{self.environment['PATH']}"
        self.guide = Guide(ROOT / "docs/guides/own-scheduler.md", self)
        self.guide.run("export REMUDA_ENDPOINTS")
        # Only the ports differ from the reader's cluster.
        self.guide.shell(f"REMUDA_ENDPOINTS={','.join(self.endpoints)}")
        self.guide.run("account create scheduler")
        self.guide.run("account create reporter")
        self.admin = self.connect("dev/admin.token")
        self.scheduler = self.connect("scheduler.token")

    def connect(self, token):
        client = remuda.connect(self.endpoints, ca=self.data / "certs/ca.pem", token_file=self.directory / token)
        return self.enter_context(client)

    def worker(self, name):
        return next((worker for worker in self.admin.workers() if worker.name == name), Worker())

    def wait_for(self, name, state):
        until(lambda: self.worker(name).state == state, 90, f"{name} to be in {Worker.State.Name(state)}")

    def device_file(self, worker, name):
        return self.directory / "devices" / worker.rpartition("/")[2] / name

    def crash_leader(self):
        until(lambda: len(self.children("replica")) == 3, what="the last leader's restart")
        until(lambda: self.kill("replica", self.leader()), what="a running leader")

    def start_agent(self, text):
        """Run a block that starts an agent in the background, and return the agent's process id."""
        self.guide.run(text)
        return int(self.guide.shell("echo $!"))

    def run_job(self, name):
        """Lease a device and leave an artifact on it. The lease outlasts the test, so no handover ends by its deadline."""
        worker = self.scheduler.lease(name, wait=90, ttl=3600)
        self.guide.shell(f"device run {name} {worker.job}")
        return worker

    @contextmanager
    def slow_cleaning(self):
        """Hold up cleanings until the end of the block. Yield a function that waits until one has begun."""
        held = self.directory / "devices/held"
        held.unlink(missing_ok=True)
        hold = self.file("devices/hold", "")
        yield lambda: until(held.exists, 90, "a cleaning to begin")
        hold.unlink()


@pytest.fixture
def lab(executable):  # noqa: ARG001
    if not (GRPCURL.exists() and shutil.which("jq") and shutil.which("openssl")):
        assert not os.environ.get("CI"), "grpcurl, jq or openssl is missing"
        pytest.skip("grpcurl, jq or openssl is missing: run `.ci/deps integration`")
    with Lab("--secure", replicas=3, workers=1) as lab:
        lab.set_up()
        yield lab


def test_guide(lab):
    assert len(lab.guide.block("# scheduler.py").splitlines()) < 30
    assert len(lab.guide.block("# custom/agent.py").splitlines()) < 80
    custom_agent = start_agents(lab)

    # These come before any crash, because a new leader gives silent agents much more time.
    custom_agent_sends_heartbeats_while_cleaning(lab)
    custom_agent_survives_an_ended_session(lab, custom_agent)
    custom_agent_survives_a_restart(lab, custom_agent)
    for name in (PHONE, WINDOWS):
        unhealthy_device_goes_to_maintenance(lab, name)
        broken_device_is_not_cleaned(lab, name)
    cleaning_waits_until_the_work_has_stopped(lab)

    # The second round reuses the job ids of the first.
    for _ in range(2):
        examples_survive_a_leader_crash(lab)


def start_agents(lab):
    """Start both agents of the guide, and return the process id of the custom one."""
    guide = lab.guide
    shutil.copytree(ROOT / "proto", lab.directory / "proto")
    for text in ("cat >bin/device", "account create lab", "grpc_tools.protoc"):
        guide.run(text)
    for name in ("scheduler.py", "pools.toml", "agent.toml", "custom/agent.py"):
        guide.save(name)
    lab.file("device", SLOW_DEVICE).chmod(0o755)
    guide.shell("PATH=$PWD:$PATH")

    lab.start_agent("remuda agent --config")
    # Nothing below may depend on the admin's token, or on the join token once it has been used.
    guide.shell("unset REMUDA_TOKEN_FILE")
    custom_agent = lab.start_agent("python3 custom/agent.py")
    for name in (PHONE, WINDOWS):
        lab.wait_for(name, Worker.STATE_AVAILABLE)
    lab.run("account", "remove", "lab")
    return custom_agent


def assert_cleaned(lab, worker):
    verdict = lab.admin.return_worker_to_pool(worker.name, worker.job, wait=90).ret
    assert verdict.result == Return.RESULT_ACCEPTED, verdict
    assert not lab.device_file(worker.name, "work").exists()
    return verdict


def custom_agent_sends_heartbeats_while_cleaning(lab):
    worker = lab.run_job(WINDOWS)
    with lab.slow_cleaning() as wait_for_cleaning:
        returned = worker.give_back()
        wait_for_cleaning()
        assert not lab.admin.wait_return(returned, SESSION_TIMEOUT).result
    assert "STARTED" in [step.name for step in assert_cleaned(lab, worker).steps]


def custom_agent_survives_an_ended_session(lab, agent):
    os.kill(agent, signal.SIGSTOP)
    lab.wait_for(WINDOWS, Worker.STATE_LOST)
    os.kill(agent, signal.SIGCONT)
    lab.wait_for(WINDOWS, Worker.STATE_AVAILABLE)


def custom_agent_survives_a_restart(lab, agent):
    with lab.run_job(WINDOWS) as worker:
        # The old process exits once the new one has opened its session.
        lab.start_agent("python3 custom/agent.py")
        assert lab.guide.shell(f"wait {agent} || echo $?") == "1\n"

        listed = lab.worker(WINDOWS)
        assert (listed.state, listed.lease.interrupted) == (Worker.STATE_BUSY, False)
        assert lab.device_file(WINDOWS, "work").exists()
    assert_cleaned(lab, worker)


def unhealthy_device_goes_to_maintenance(lab, name):
    worker = lab.run_job(name)
    lab.device_file(name, "broken").touch()
    verdict = lab.scheduler.return_worker_to_pool(name, worker.job, work_stopped=True, wait=90).ret
    assert verdict.result == Return.RESULT_MAINTENANCE
    assert verdict.reason.startswith("PROBE_FAILED")

    lab.device_file(name, "broken").unlink()
    lab.run("worker", "resume", name)


def broken_device_is_not_cleaned(lab, name):
    worker = lab.run_job(name)
    verdict = lab.scheduler.return_worker_to_pool(name, worker.job, outcome="broken", work_stopped=True, wait=90).ret
    assert verdict.result == Return.RESULT_MAINTENANCE
    assert lab.device_file(name, "work").exists()
    lab.run("worker", "resume", name)


def cleaning_waits_until_the_work_has_stopped(lab):
    def repeat_with_work_stopped(worker):
        lab.scheduler.return_worker_to_pool(worker.name, worker.job, work_stopped=True)

    def override(worker):
        request = worker_pb2.ConfirmHolderStoppedRequest(name=worker.name)
        lab.admin.call(request, worker_pb2.ConfirmHolderStoppedResponse)

    for confirm in (remuda.Worker.give_back, repeat_with_work_stopped, override):
        workers = [lab.run_job(name) for name in (PHONE, WINDOWS)]
        for worker in workers:
            lab.scheduler.return_worker_to_pool(worker.name, worker.job)

        # Give an agent that ignores the wait time to do harm.
        time.sleep(0.5)
        for worker in workers:
            assert lab.worker(worker.name).handover.epoch == worker.epoch
            assert lab.device_file(worker.name, "work").exists()
            confirm(worker)
            assert_cleaned(lab, worker)


def examples_survive_a_leader_crash(lab):
    """Crash the leader while grpcurl holds a worker, and both device schedulers wait for a cleaning and for a worker."""
    guide = lab.guide
    guide.run("call() {")
    guide.run("LeaseService/AcquireWorker")
    with lab.slow_cleaning() as wait_for_cleaning:
        for pool in ("phones", "windows"):
            guide.shell(f"({guide.block(f'scheduler.py {pool}')}) >{pool}.log & {pool}=$!")
        for name in (PHONE, WINDOWS):
            lab.wait_for(name, Worker.STATE_CLEANING)
        wait_for_cleaning()
        lab.crash_leader()

    guide.run("LeaseService/ReturnWorkerToPool")
    assert "files OUTCOME_DONE" in guide.run(".ret.receipt.steps")
    health = guide.run(".receipt.measures")
    assert "RESULT_ACCEPTED" in health
    assert "diskFreeBytes" in health
    assert guide.run("WorkerService/GetWorker") == "STATE_AVAILABLE\n"

    assert guide.run("scheduler.py default").count("RESULT_ACCEPTED") == 3
    for pool in ("phones", "windows"):
        assert guide.shell(f"wait ${pool}; cat {pool}.log").count("RESULT_ACCEPTED") == 3

    # `device run` fails if it finds the artifacts of an earlier job.
    failed = lab.admin.call(job_pb2.ListEndedJobsRequest(failed=True), job_pb2.ListEndedJobsResponse).jobs
    assert not [job for job in failed if job.job_id.startswith("build-")]
