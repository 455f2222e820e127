"""Tests `remuda runners command`, which supports any runner that runs one job and exits."""

import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from farm import Farm, needs_fresh_root, readiness, require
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
    until(lambda: "ready" in farm.runner_output())
    engine.stop()
    assert [job["exitCode"] for job in farm.query("jobs")["jobs"]] == [3]


def test_the_stop_signal_reaches_only_the_runner_and_only_once(farm):
    step = 'until [ -e "$HOME/go" ]; do sleep 0.1; done; echo step ended'
    runner = f"trap 'echo signalled' TERM; ({step}) & echo ready; until wait; do :; done"
    words = ["command", "--stop-signal", "TERM", "--on-stop", "finish", "--", "sh", "-c", runner]
    engine = farm.runners(*words)
    until(lambda: "ready" in farm.runner_output())
    [(name, _)] = farm.live()

    engine.terminate()
    [state] = farm.directory.glob("state/remuda/runners/*/*.json")
    until(lambda: '"is_signalled": true' in state.read_text())
    engine.kill()

    engine = farm.runners(*words).says("ready")
    engine.terminate()
    engine.says("stopping")
    farm.let_job_finish(name)
    farm.settles()
    assert farm.run("logs", name).splitlines()[:3] == ["ready", "signalled", "step ended"]


def test_the_stop_signal_reaches_the_runner_of_a_wrapper_that_ignores_it(farm):
    runner = "trap 'exit 3' QUIT; ulimit -c 0; echo ready; while :; do sleep 0.1; done"
    engine = farm.runners("command", "--stop-signal", "QUIT", "--", "bash", "-c", 'sh -c "$0"; exit $?', runner)
    until(lambda: "ready" in farm.runner_output())

    engine.stop()
    assert [job.get("exitCode") for job in farm.query("jobs")["jobs"]] == [3]


def test_the_stop_signal_spares_wrappers_and_steps(new_farm):
    runner = """
        setpgrp if @ARGV;
        $| = 1; $SIG{$_} = sub { print "signalled\\n" } for qw(INT QUIT TERM);
        exec "sh", "-c", 'echo ready; until [ -e "$HOME/go" ]; do sleep 0.1; done' unless fork;
        wait; print "step ended with $?\\n";
    """
    cases = [("sh", "QUIT", ""), ("bash", "QUIT", ""), ("bash", "INT", ""), ("bash", "TERM", "| cat")]
    cases.append(("bash", "TERM", "in-own-group"))
    farm = new_farm(workers=len(cases))
    engines = []
    for number, (shell, signal, suffix) in enumerate(cases):
        wrapper = [shell, "-c", f'perl -e "$0" {suffix}; exit', runner, str(number)]
        engines.append(farm.runners("command", "--stop-signal", signal, "--on-stop", "finish", "--", *wrapper))

    def have_all_printed(text):
        return sum(text in farm.fails("logs", name)[1] for name, _ in farm.jobs() if name != "runner") == len(cases)

    until(lambda: have_all_printed("ready"))
    for engine in engines:
        engine.terminate()
    until(lambda: have_all_printed("signalled"))

    for name, _ in farm.live():
        farm.let_job_finish(name)
    until(lambda: have_all_printed("ready\nsignalled\nstep ended with 0\n"))


def test_a_runner_that_dies_of_the_stop_signal_may_have_had_a_job(farm):
    engine = farm.runners("command", "--stop-signal", "TERM", "--", "sh", "-c", "echo ready; exec sleep 600")
    until(lambda: "ready" in farm.runner_output())
    engine.stop()

    [job] = farm.query("jobs")["jobs"]
    assert "its result is unknown" in job["stopReason"]


@pytest.mark.parametrize("case", ["packaged unit", "expiring lease", "another service"])
@pytest.mark.parametrize("change", [["--selector=!gpu"], ["--", "sleep", "600"]], ids=["selector", "command"])
def test_other_arguments_take_over_a_runner_unless_its_service_can_come_back(
    farm: Farm, change: list[str], case: str
) -> None:
    if case == "packaged unit":
        home = str(farm.directory / "remuda-runners-ci")
        farm.environment |= {"XDG_STATE_HOME": home, "STATE_DIRECTORY": home}
    if case == "expiring lease":
        farm.run("pool", "update", "default", "--set=lease.max=36s")
    runner = ["--", "sh", "-c", 'echo ready; until [ -e "$HOME/go" ]; do sleep 0.1; done']
    engine = farm.runners("command", *runner)
    until(lambda: "ready" in farm.runner_output())
    [(name, _)] = farm.live()
    engine.stop()
    assert "the client was dropped" not in engine.log.read_text()

    other = farm.runners("command", *change, *([] if "--" in change else runner)).says("ready")
    if case == "another service":
        until(lambda: len(farm.live()) == 2)
        farm.runners("command", *runner).says("ready")

    farm.let_job_finish(name)
    until(lambda: (name, "succeeded") in farm.jobs())
    assert (f"taking over {name}" in other.log.read_text()) == (case != "another service")


@needs_fresh_root
def test_an_idle_runner_is_replaced_when_the_pools_root_changes(new_farm: Callable[..., Farm]) -> None:
    farm = new_farm(workers=1)
    system = farm.directory / "system"
    (system / "bin").mkdir(parents=True)
    shutil.copy(require(Path(shutil.which("busybox") or "busybox")), system / "bin/sh")

    def set_version(version: str) -> None:
        prepare = f"root.prepare=['sh', '-c', 'echo {version} >/version']"
        farm.run("pool", "update", "default", f"--set=root.from={system}", f"--set={prepare}")

    set_version("old")
    runner = "trap exit QUIT; echo in the $(cat /version) root; while sleep 0.1; do :; done"
    farm.runners("command", "--stop-signal", "QUIT", "--", "sh", "-c", runner)
    until(lambda: "in the old root" in farm.runner_output())

    set_version("new")
    until(lambda: "in the new root" in farm.runner_output(), 30)


def test_a_start_in_another_cluster_leaves_the_runners_to_their_own(farm, new_farm):
    runner = 'echo ready; until [ -e "$HOME/go" ]; do sleep 0.1; done'
    words = ["command", "--state-dir", farm.directory / "runners", "--", "sh", "-c", runner]
    engine = farm.runners(*words)
    name = until(lambda: next((name for name, _ in farm.live() if name.startswith("w-")), None))
    until(lambda: "ready" in farm.fails("logs", name)[1])
    engine.kill()

    new_farm().runners(*words).says(f"{name} was left running in another cluster").kill()

    farm.runners(*words).says("ready")
    farm.let_job_finish(name)
    until(lambda: (name, "succeeded") in farm.jobs())


def test_software_is_uploaded_without_the_state_directory(farm):
    software = farm.directory / "software"
    (software / "_internal").mkdir(parents=True)
    words = ["--software", software, "--state-dir", software / "leases"]
    farm.runners("command", *words, "--", "sh", "-c", "echo has *; exec sleep 600")

    until(lambda: "has " in farm.runner_output())
    assert farm.runner_output().split() == ["has", "_internal"]
