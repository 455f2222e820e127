"""Stops a job whose command handles SIGTERM, writes during its teardown and exits with 0."""

from concurrent.futures import ThreadPoolExecutor
from subprocess import PIPE

import pytest

import remuda
from remuda.v1.job_pb2 import StopJobRequest, StopJobResponse
from remuda_testbed import until


def command(teardown_seconds):
    return ["sh", "-c", f"trap 'sleep {teardown_seconds}; echo torn down; exit 0' TERM; echo up; sleep 600 & wait"]


def stop(client, worker):
    client.call(StopJobRequest(worker=worker.name, epoch=worker.epoch, actor="test"), StopJobResponse)


# A short TTL lets a renewal reveal the stop during the teardown. With a long one, the exit comes first.
@pytest.mark.parametrize(("ttl", "teardown_seconds"), [(5, 2.5), (600, 0)])
def test_a_stopped_command_delivers_its_teardown_and_does_not_succeed(cluster, tmp_path, ttl, teardown_seconds):
    worker = cluster.client.lease(wait=60, ttl=ttl)
    log = tmp_path / "log"
    with log.open("w") as file, ThreadPoolExecutor() as threads:
        running = threads.submit(worker.run, command(teardown_seconds), stdout=file)
        process = worker.start(command(teardown_seconds), stdout=PIPE, text=True)
        assert process.readline() == "up\n"
        until(log.read_text)
        stop(cluster.client, worker)

        assert process.readline() == "torn down\n"
        for call in (process.readline, process.wait, running.result):
            with pytest.raises(remuda.LeaseLost):
                call()
    assert log.read_text() == "up\ntorn down\n"


def test_a_program_that_returns_its_worker_gets_its_servers_status(cluster):
    with cluster.client.lease(wait=60) as worker:
        process = worker.start(command(0), stdout=PIPE, text=True)
        assert process.readline() == "up\n"
    assert process.wait() == 0
