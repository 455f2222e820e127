"""Runs the guide "Workers that cannot run the agent" on three replicas with TLS and accounts.

The guide is one test, so that it needs only one cluster however pytest-xdist distributes the tests.
"""

import os
import shutil
import signal
from contextlib import contextmanager

import pytest
from guide import ROOT, GuideCluster

import remuda
from remuda.v1 import worker_pb2
from remuda.v1.lease_pb2 import Return
from remuda.v1.worker_pb2 import Worker
from remuda_testbed import until

PHONE = "pools/phones/workers/phone-1"
WINDOWS = "pools/windows/workers/win-1"
# The seconds without heartbeats after which the cluster ends a session, with a margin.
SESSION_TIMEOUT = 7
# Wraps the guide's `device` script, so that a test can hold up a cleaning.
SLOW_DEVICE = """#!/bin/sh
while [ "$1" = clean ] && [ -e "$DEVICES/hold" ]; do touch "$DEVICES/held"; sleep 0.1; done
exec "${0%/*}/bin/device" "$@"
"""
# Runs the guide's agent, and creates files that say which cleaning runs it has handled the assignment of, and started.
OBSERVED_AGENT = """
import pathlib, runpy, sys, grpc

class Observer(grpc.UnaryStreamClientInterceptor, grpc.UnaryUnaryClientInterceptor):
    def intercept_unary_stream(self, call, details, request):
        for message in call(details, request):
            yield message
            for assignment in message.assignments:
                pathlib.Path(f"handled-{assignment.run.run}").touch()

    def intercept_unary_unary(self, call, details, request):
        for progress in getattr(request, "progress", ()):
            pathlib.Path(f"started-{progress.run}").touch()
        return call(details, request)

connect = grpc.secure_channel
grpc.secure_channel = lambda *args: grpc.intercept_channel(connect(*args), Observer())
del sys.argv[0]
sys.path.insert(0, "custom")
runpy.run_path(sys.argv[0], run_name="__main__")
"""


class Lab(GuideCluster):
    """The guide's cluster, with its devices."""

    def device_file(self, worker, name):
        return self.directory / "devices" / worker.rpartition("/")[2] / name

    def start_agent(self, text):
        """Run a block that starts an agent in the background, and return the agent's process id."""
        self.guide.shell(self.guide.block(text).replace("python3 ", "python3 observed.py "))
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
    with Lab("--secure", replicas=3, workers=1) as lab:
        lab.set_up("custom-agent.md")
        yield lab


def test_guide(lab):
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

    examples_survive_a_leader_crash(lab)


def start_agents(lab):
    """Start both agents of the guide, and return the process id of the custom one."""
    guide = lab.guide
    shutil.copytree(ROOT / "proto", lab.directory / "proto")
    for text in ("cat >bin/device", "account create lab", "grpc_tools.protoc"):
        guide.run(text)
    for name in ("pools.toml", "agent.toml", "custom/agent.py"):
        guide.save(name)
    lab.file("device", SLOW_DEVICE).chmod(0o755)
    guide.shell("PATH=$PWD:$PATH")

    lab.start_agent("remuda agent --config")
    # Nothing below may depend on the admin's token, or on the join token once it has been used.
    guide.shell("unset REMUDA_TOKEN_FILE")
    lab.file("observed.py", OBSERVED_AGENT)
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
            lab.admin.return_worker_to_pool(worker.name, worker.job)

        run = lab.worker(WINDOWS).run.run
        until((lab.directory / f"handled-{run}").exists, 90, "the custom agent to handle its assignment")
        assert not (lab.directory / f"started-{run}").exists()
        for worker in workers:
            assert lab.worker(worker.name).handover.epoch == worker.epoch
            assert lab.device_file(worker.name, "work").exists()
            confirm(worker)
            assert_cleaned(lab, worker)


def examples_survive_a_leader_crash(lab):
    """Crash the leader while each device is being cleaned, and a job waits for it."""
    guide = lab.guide
    with lab.slow_cleaning() as wait_for_cleaning:
        for pool in ("phones", "windows"):
            guide.shell(f"(for _ in 1 2 3; do {guide.block(f'acquire --pool {pool}')} done) & {pool}=$!")
        for name in (PHONE, WINDOWS):
            lab.wait_for(name, Worker.STATE_CLEANING)
        wait_for_cleaning()
        lab.crash_leader()

    # `device run` fails if it finds the artifacts of an earlier job.
    guide.shell("wait $phones; wait $windows")
