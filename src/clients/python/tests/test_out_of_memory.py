"""A command that the kernel kills for lack of memory is reported as such."""

import os
import subprocess

import pytest

import remuda


@pytest.fixture
def limited_worker(tmp_path):
    """A worker of a separate cluster, whose jobs may use 50 MB."""
    executable = os.environ.get("REMUDA_TEST_EXECUTABLE")
    if not executable or os.geteuid() != 0:
        pytest.skip("a memory limit needs root, and an executable in REMUDA_TEST_EXECUTABLE")
    command = [executable, "dev", "--base-port", "0", "--replicas", "1", "--workers", "1", "--data-dir", tmp_path / "d"]
    environment = os.environ | {"REMUDA_AGENT__JOB_MEMORY_BYTES": "50000000"}
    with subprocess.Popen(command, stdout=subprocess.PIPE, env=environment, text=True) as dev:
        try:
            endpoint = dev.stdout.readline().strip()
            assert "ready\n" in dev.stdout
            with remuda.connect([endpoint]) as client, client.lease(wait=60) as worker:
                yield worker
        finally:
            dev.terminate()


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
