"""Runs the guide "Use Remuda with your own scheduler" on three replicas with TLS and accounts."""

import os
import shutil
import signal
import subprocess

import pytest
from guide import GRPCURL, ROOT, GuideCluster, require

from remuda.v1.job_pb2 import ListEndedJobsRequest, ListEndedJobsResponse
from remuda.v1.worker_pb2 import Worker
from remuda_testbed import until

JOBS = int(os.environ.get("REMUDA_SCHEDULER_JOBS", "20"))
RESTARTS = 5
SCHEDULERS = {"python": "python3 scheduler.py", "go": "./go-scheduler"}
# A job that records its start, and any sign of another job or of a cleaning on its worker. An endless job still ends with
# the test's directory.
RECORDING_JOB = """
top=${PWD%/*/*}
exec 7>"$top/${PWD##*/}.user"
flock -n 7 || echo "$1 shares its worker" >>"$top/violations"
[ -z "$(ls -A)" ] || echo "$1 found files" >>"$top/violations"
! pgrep --full "leftover $PWD$" >/dev/null || echo "$1 found a process" >>"$top/violations"
echo "$1" | tee artifact >>"$top/started"
case $1 in messy-*[05]) setsid sh -c 'sleep 2; echo late >late' leftover "$PWD" 7>&- 9>&- & ;; esac
case $1 in endless-*) setsid sh -c 'while [ -d "$0" ]; do sleep 1; done' "$top" & ;; esac
while [ -d "$top" ]; do
  sleep 0.3
  [ "$(cat artifact)" = "$1" ] || echo "$1 lost its files" >>"$top/violations"
  case $1 in endless-*) ;; *) exit 0 ;; esac
done
"""
# Wraps the guide's runner, which fails or hangs for some jobs while the file `outage` exists.
UNRELIABLE_RUNNER = """#!/bin/sh
[ -e outage ] && case $2 in failing-*) exit 255 ;; hanging-*) sleep 600 ;; esac
exec bin/runner "$@"
"""


@pytest.fixture
def lab(executable, tmp_path):  # noqa: ARG001
    require(str(GRPCURL / "grpcurl"), "jq", "fuser", "lsof", "go", "protoc-gen-go-grpc")
    subprocess.run([ROOT / "src/clients/go-example/build", tmp_path / "go-scheduler"], check=True)

    with GuideCluster("--secure", replicas=3, workers=0) as lab:
        shutil.move(tmp_path / "go-scheduler", lab.directory)
        lab.set_up("own-scheduler.md")
        yield lab


def test_guide(lab):
    guide = lab.guide
    assert len(guide.block("# scheduler.py").splitlines()) < 80
    guide.save("host.toml")
    guide.save("scheduler.py")
    for text in ("pool apply", "agent --config", "remuda renew", "cat >bin/runner"):
        guide.run(text)

    assert guide.run("python3 scheduler.py").count("exited with 0") == 6
    report = guide.run("grpcurl")
    assert "RESULT_ACCEPTED" in report
    assert "diskFreeBytes" in report

    the_hook_kills_a_leftover_process(lab)
    # Without the hook, the rest of the test shows that waiting for processes is enough to keep jobs apart.
    lab.run("pool", "update", "linux", "--set", "cleaning.hooks={}")

    lab.file("job.sh", RECORDING_JOB)
    violations = lab.file("violations", "")
    lab.file("started", "")
    schedulers_survive_restarts_and_leader_crashes(lab)
    for language in SCHEDULERS:
        a_job_is_stopped_while_its_scheduler_is_down(lab, language)
    jobs_of_other_teams_are_ignored(lab)
    two_copies_survive_leftovers_and_a_bad_runner(lab)
    assert not violations.read_text()


def the_hook_kills_a_leftover_process(lab):
    with lab.scheduler.lease("linux", job="leftover", wait=60) as worker:
        directory = lab.directory / "work" / worker.name.rpartition("/")[2]
        directory.mkdir(exist_ok=True)
        process = lab.enter_context(subprocess.Popen(["sleep", "600"], cwd=directory))
        lab.callback(process.kill)

    assert process.wait(60) == -signal.SIGKILL
    lab.wait_for(worker.name, Worker.STATE_AVAILABLE)


def start(lab, language, jobs):
    lab.guide.shell(f"{SCHEDULERS[language]} linux {' '.join(jobs)} >&2 & {language}=$!")


def kill(lab, language):
    lab.guide.shell(f"kill -KILL ${language}; wait ${language} || true")


def started(lab):
    return (lab.directory / "started").read_text().split()


def schedulers_survive_restarts_and_leader_crashes(lab):
    jobs = {language: [f"{language}-{number}" for number in range(JOBS)] for language in SCHEDULERS}
    # An endless job keeps each scheduler running, and must keep its worker through every restart.
    arguments = {language: [f"endless-{language}", *own] for language, own in jobs.items()}
    for language in SCHEDULERS:
        start(lab, language, arguments[language])

    for number in range(1, RESTARTS + 2):
        progress = 2 + 2 * JOBS * number // (RESTARTS + 1)
        until(lambda progress=progress: len(started(lab)) >= progress, 300, f"{progress} jobs to start")
        if number in (2, 4):
            lab.crash_leader()
        for language in SCHEDULERS if number <= RESTARTS else ():
            kill(lab, language)
            start(lab, language, arguments[language])

    for language, own in jobs.items():
        lab.run("stop", f"endless-{language}")
        lab.guide.shell(f"wait ${language}")
        assert {(lab.directory / "jobs" / job).read_text() for job in own} == {"0\n"}
    assert sorted(started(lab)) == sorted(job for own in arguments.values() for job in own)
    until(lambda: {worker.state for worker in lab.admin.workers("linux")} == {Worker.STATE_AVAILABLE})


def a_job_is_stopped_while_its_scheduler_is_down(lab, language):
    job = f"endless-stopped-{language}"
    start(lab, language, [job])
    until(lambda: job in started(lab))
    kill(lab, language)

    lab.run("stop", job)
    (worker,) = (worker for worker in lab.admin.workers("linux") if worker.handover.job_id == job)
    start(lab, language, [job])
    lab.wait_for(worker.name, Worker.STATE_AVAILABLE)
    assert lab.guide.shell(f"runner status {job}; wait ${language}") == "stopped\n"


def jobs_of_other_teams_are_ignored(lab):
    for language in SCHEDULERS:
        job = f"shared-{language}"
        lab.guide.shell(f"remuda account create {language} --role client --out {language}.token")
        with lab.admin.lease("linux", job=job, wait=60) as stopped:
            lab.run("stop", job)
            with lab.connect(f"{language}.token").lease("linux", job=job, wait=60):
                start(lab, language, [job])
                until(lambda job=job: job in started(lab))
                assert lab.guide.shell(f"wait ${language}; runner status {job}") == "0\n"
            stopped.give_back()


def two_copies_survive_leftovers_and_a_bad_runner(lab):
    lab.guide.shell("sed 's/host-agent/second-agent/; s/slot/spare/; s/count = 4/count = 8/' host.toml >second.toml")
    lab.file("runner", UNRELIABLE_RUNNER).chmod(0o755)
    outage = lab.file("outage", "")
    lab.guide.shell("remuda agent --config second.toml & PATH=$PWD:$PATH; schedulers=()")

    stuck = {f"{kind}-{language}" for kind in ("failing", "hanging") for language in SCHEDULERS}
    jobs = {f"messy-{language}-{number}" for number in range(JOBS) for language in SCHEDULERS}
    for language in [*SCHEDULERS] * 2:
        start(lab, language, [job for job in [*stuck, *jobs] if language in job])
        lab.guide.shell("schedulers+=($!)")

    def deadlines():
        return {
            worker.lease.job_id: worker.lease.deadline_ms
            for worker in lab.admin.workers("linux")
            if worker.HasField("lease")
        }

    until(lambda: jobs <= set(started(lab)) and set(deadlines()) == stuck, 600, "the other jobs to finish")
    before = deadlines()
    until(lambda: all(deadlines()[job] > before[job] for job in stuck), 60, "the stuck jobs to be renewed")

    outage.unlink()
    lab.guide.shell('for scheduler in "${schedulers[@]}"; do wait $scheduler; done')
    assert {(lab.directory / "jobs" / job).read_text() for job in jobs | stuck} == {"0\n"}
    listed = lab.admin.call(ListEndedJobsRequest(parent="pools/linux", page_size=1000), ListEndedJobsResponse).jobs
    assert sorted(job.job_id for job in listed if job.job_id in jobs | stuck) == sorted(jobs | stuck)
    until(lambda: {worker.state for worker in lab.admin.workers("linux")} == {Worker.STATE_AVAILABLE})


def test_java_stubs_compile(tmp_path):
    require("javac", "protoc", "grpc_java_plugin")
    files = [path.relative_to(ROOT / "proto") for path in ROOT.glob("proto/remuda/**/*.proto")]
    plugin = f"--plugin=protoc-gen-grpc-java={shutil.which('grpc_java_plugin')}"
    outputs = [f"--java_out={tmp_path}", f"--grpc-java_out={tmp_path}"]
    subprocess.run(["protoc", plugin, *outputs, *files], cwd=ROOT / "proto", check=True)

    libraries = ["protobuf", "guava", "grpc-api", "grpc-stub", "grpc-protobuf", "geronimo-annotation-1.3-spec"]
    class_path = ":".join(f"/usr/share/java/{library}.jar" for library in libraries)
    # The compiler runs once, so optimizing its own code costs more time than it saves.
    options = ["-J-XX:TieredStopAtLevel=1", "-J-XX:+UseSerialGC", "-nowarn", "-g:none", "-cp", class_path]
    subprocess.run(["javac", *options, *tmp_path.rglob("*.java")], check=True)
    assert (tmp_path / "remuda/v1/LeaseServiceGrpc.class").exists()
