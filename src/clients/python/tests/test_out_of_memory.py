"""A command that the kernel kills for lack of memory is reported as such."""

import os

import pytest

import remuda
from remuda_testbed import Dev


@pytest.fixture
def limited_worker():
    """A worker of a separate cluster, whose jobs may use 50 MB."""
    if not os.environ.get("REMUDA_TEST_EXECUTABLE") or os.geteuid() != 0:
        pytest.skip("a memory limit needs root, and an executable in REMUDA_TEST_EXECUTABLE")
    with Dev(workers=1, REMUDA_AGENT__JOB_MEMORY_BYTES="50000000") as dev:
        with remuda.connect(dev.endpoints) as client, client.lease(wait=60) as worker:
            yield worker


def test_oom_kill_is_logged_for_run_and_start(limited_worker, caplog):
    greedy = ["dd", "if=/dev/zero", "of=/dev/null", "bs=300M", "count=1"]
    assert limited_worker.run(greedy).returncode == -9
    with limited_worker.start(greedy) as process:
        assert process.wait() == -9
    assert limited_worker.run("kill -9 $$", shell=True).returncode == -9
    message = (
        f"out of memory on {limited_worker.name}: the kernel killed 1 process of the job. "
        "The job's limit is 50.0 MB (the agent's job_memory_bytes)"
    )
    assert [logged for logged in caplog.messages if "memory" in logged] == [message] * 2
