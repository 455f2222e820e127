"""Tests `remuda runners command`, which supports any runner that runs one job and exits."""

import pytest

from farm import readiness
from remuda_testbed import until

# A runner that waits for a job. It exits on SIGQUIT unless it is running one.
RUNNER = """trap 'quit=1' QUIT; echo "$RUNNER_NAME has $GIVEN"
until [ -s job ]; do [ -z "$quit" ] || exit 0; sleep 0.1; done; exit $(cat job)"""


def test_so_many_runners_wait_and_each_lease_has_one_job(new_farm):
    farm = new_farm("--secure")
    words = ["command", "--count", "2", "--stop-signal", "quit", "--env", "GIVEN", "--", "sh", "-c", RUNNER]
    engine = farm.runners(*words, GIVEN="this")

    def waiting():
        names = [name for name, state in farm.live() if name.startswith("w-")]
        return (
            len(names) == len(farm.live()) == 2
            and all("has this" in farm.fails("logs", name)[1] for name in names)
            and names
        )

    first, second = until(waiting)
    engine.kill()
    engine = farm.runners(*words, GIVEN="this").says("ready")
    assert waiting() == [first, second]
    farm.fails("exec", first, "--", "sh", "-c", "echo 0 > job")
    until(lambda: (first, "succeeded") in farm.jobs())
    farm.run("stop", second)
    engine.says(f"{second} on default/{second[:3]} was abandoned")
    until(waiting)
    engine.stop()
    farm.settles()
    assert sorted(state for _, state in farm.jobs()) == ["stopped", "succeeded", "succeeded", "succeeded"]


@pytest.mark.slow
def test_a_program_that_is_not_there_is_tried_ever_more_rarely_and_costs_the_pool_no_worker(new_farm):
    farm = new_farm(workers=1)
    farm.run("pool", "update", "default", "--set", "faults.worker_jobs=4")
    engine = farm.runners("command", "--", "gitlab-runner-that-is-not-there").says("Next try in 16 s")
    assert engine.log.read_text().count("NOT_FOUND") == 5
    engine.stop()
    farm.settles()
    assert [state for _, state in farm.jobs()] == ["failed"] * 5
    status, said = farm.check("command", "--", "gitlab-runner-that-is-not-there")
    assert (status, "the worker has no gitlab-runner-that-is-not-there" in said) == (10, True), said


def test_readyz_fails_while_no_worker_could_take_a_job(farm):
    admin = f"127.0.0.1:{next(farm.ports)}"
    farm.run("worker", "cordon", "w-1", "w-2")
    farm.runners("command", "--admin", admin, "--", "sleep", "600").says("ready")
    until(lambda: "[-]pool has no worker in service" in readiness(admin))
    farm.run("worker", "uncordon", "w-1")
    until(lambda: readiness(admin) == "[+]ci-server ok\n")


def test_a_job_that_fails_after_the_stop_signal_has_its_status(farm):
    words = [
        "--stop-signal",
        "SIGQUIT",
        "--on-stop",
        "finish",
        "--",
        "sh",
        "-c",
        "trap 'exit 3' QUIT; echo ready; while sleep 0.1; do :; done",
    ]
    engine = farm.runners("command", *words)
    until(lambda: "ready" in farm.fails("logs")[1])
    engine.stop()
    assert [job["exitCode"] for job in farm.query("jobs")["jobs"]] == [3]
