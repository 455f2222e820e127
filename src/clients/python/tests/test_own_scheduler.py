"""Runs the guide "Use Remuda with your own scheduler" over a real sshd, on three replicas with TLS and accounts."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from guide import GRPCURL, ROOT, GuideCluster, require

from remuda.v1.lease_pb2 import AcquireWorkerRequest, AcquireWorkerResponse
from remuda.v1.pool_pb2 import GetPoolStatsRequest, GetPoolStatsResponse
from remuda.v1.worker_pb2 import Worker
from remuda_testbed import until

JOBS = 200
SCHEDULERS = {"python": "python3 scheduler.py", "go": "./go-scheduler"}
SSHD = "/usr/sbin/sshd"
USER_ID = 4321
# Gives the test its own ports, users and SSH settings. Its directory leaves /tmp, which is private to each job.
NAMESPACE_SETUP = f"""
ip link set lo up
mount -t tmpfs run /run && mkdir /run/sshd
mount -t tmpfs ssh /etc/ssh
mount --bind "$1" /mnt && chmod 755 /mnt
(cat /etc/passwd; echo "ci:*:{USER_ID}:{USER_ID}::/mnt/ci:/bin/sh") >/run/passwd && mount --bind /run/passwd /etc/passwd
shift && TMPDIR=/mnt REMUDA_IN_NAMESPACE=1 exec "$@"
"""
# A job that reports any sign of another job, and then leaves one of each kind behind.
MESSY_JOB = """
top=${PWD%/*/*} port=$((9000 + ${PWD##*-}))
report() { echo "$REMUDA_JOB $1" >>"$top/records/violations"; }
echo "$REMUDA_JOB" >>"$top/records/started"

[ -z "$(ls -A)" ] || report "found files"
[ ! -e /tmp/left ] && [ ! -e /dev/shm/left ] || report "found temporary files"
! busybox nc 127.0.0.1 $port </dev/null 2>/dev/null || report "found a server"
ssh-add -l >/dev/null || echo "$REMUDA_JOB" >>"$top/records/without-agent"

echo "$REMUDA_JOB" | tee artifact /tmp/left >/dev/shm/left
ln "$top/records/library" library && exec 7<library
setsid sh -c 'cd /; while sleep 0.05; do echo "$REMUDA_JOB" >"$0"; done' "$PWD/artifact" >/dev/null 2>&1 &
setsid busybox nc -ll -p $port -e true </dev/null >/dev/null 2>&1 &

sleep 0.2
echo "$REMUDA_JOB is done"
[ "$(sort -u artifact /tmp/left /dev/shm/left)" = "$REMUDA_JOB" ] || report "saw the files of another job"
"""


def test_guide(executable, tmp_path):  # noqa: ARG001
    require(str(GRPCURL / "grpcurl"), "jq", "go", "protoc-gen-go-grpc", "busybox", "ssh", SSHD)
    if not os.environ.get("REMUDA_IN_NAMESPACE"):
        if os.geteuid() != 0 and not os.environ.get("CI"):
            pytest.skip("this test needs root")
        test = [sys.executable, "-m", "pytest", "--quiet", "-p", "no:cacheprovider", f"{__file__}::test_guide"]
        subprocess.run(["unshare", "--net", "--mount", "sh", "-ec", NAMESPACE_SETUP, "-", tmp_path, *test], check=True)
        return

    with GuideCluster("--secure", replicas=3, workers=4) as lab:
        lab.set_up("own-scheduler.md")
        subprocess.run([ROOT / "src/clients/go-example/build", lab.directory / "go-scheduler"], check=True)
        follow_the_guide(lab)
        schedulers_survive_faults(lab)
        a_job_reports_its_completion_over_grpc(lab)
        a_repeated_acquire_finds_only_its_own_lease(lab)


def follow_the_guide(lab):
    guide = lab.guide
    assert len(guide.block("# scheduler.py").splitlines()) <= 30
    guide.save("scheduler.py")
    guide.shell("export XDG_CONFIG_HOME=$PWD/config")
    guide.run("pool update")
    guide.run("remuda login")
    start_sshd(lab)

    first = guide.run("--job first")
    assert re.match(r"first runs in .*/work/w-\d\n", first)
    assert re.search(r"^stop +Done +observed +\S+ +1$", first, re.MULTILINE), first
    assert guide.run("--job steps") == "built\n"
    assert guide.run("--job last").endswith("done\n")

    results = [line for line in guide.run("python3 scheduler.py").splitlines() if "STATE_" in line]
    assert sorted(results) == [f"build-{number} STATE_SUCCEEDED" for number in range(1, 7)]


def start_sshd(lab):
    """Let the reader log in to every host as the user `ci`, who has saved the guide's login."""
    Path("/mnt/ci/bin").mkdir(parents=True)
    shutil.copy(lab.executable, "/mnt/ci/bin/remuda")
    os.chown("/mnt/ci", USER_ID, USER_ID)
    for key in ("host", "user"):
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", f"/etc/ssh/{key}"], check=True)

    server = "HostKey /etc/ssh/host\nAuthorizedKeysFile /etc/ssh/user.pub\nStrictModes no\nListenAddress 127.0.0.1\n"
    Path("/etc/ssh/sshd_config").write_text(f"{server}SetEnv PATH=/mnt/ci/bin:/usr/bin:/bin\nMaxStartups 100\n")
    client = "HostName 127.0.0.1\nUser ci\nForwardAgent yes\nKexAlgorithms curve25519-sha256\nLogLevel error\n"
    Path("/etc/ssh/ssh_config").write_text(f"{client}StrictHostKeyChecking no\nUserKnownHostsFile /dev/null\n")
    lab.spawn("sshd", SSHD, "-D", "-e").says("Server listening")

    lab.guide.shell("export SSH_AUTH_SOCK=$PWD/agent; ssh-agent -Da $SSH_AUTH_SOCK >&2 &")
    until((lab.directory / "agent").exists)
    lab.guide.shell("ssh-add /etc/ssh/user; ssh $(hostname) remuda login ci - <builders.invite")


def schedulers_survive_faults(lab):
    records = lab.directory / "records"
    records.mkdir()
    for name in ("started", "violations", "without-agent", "library"):
        (records / name).touch()
        os.chown(records / name, USER_ID, USER_ID)
    lab.file("job.sh", MESSY_JOB)

    # An operator's shell is in a worker's directory, and has the file open that every job links to.
    with (records / "library").open() as library:
        shell = lab.spawn("operator", "sleep", "3600", cwd=next(lab.directory.glob("work/w-*")), stdin=library)

    def started():
        return (records / "started").read_text().split()

    def start(language):
        lab.guide.shell(f"setsid {SCHEDULERS[language]} {' '.join(jobs[language])} >>{language}.out & {language}=$!")

    def restart_schedulers():
        for language in SCHEDULERS:
            lab.guide.shell(f"kill -KILL -- -${language} || true; wait ${language} || true")
            start(language)

    def kill_agent():
        until(lambda: lab.kill("agent", 1 + len(started()) % 4), what="a running agent")

    jobs = {language: [f"{language}-{number}" for number in range(JOBS // 2)] for language in SCHEDULERS}
    for language in SCHEDULERS:
        start(language)

    faults = [restart_schedulers, kill_agent, lab.crash_leader] * 3
    for number, fault in enumerate(faults, 1):
        progress = JOBS * number // (len(faults) + 1)
        until(lambda progress=progress: len(started()) >= progress, 300, f"{progress} jobs to start")
        fault()

    until(lambda: len(set(started())) == JOBS, 300, "all jobs to start")
    for language, own in jobs.items():
        lab.guide.shell(f"wait ${language}")
        results = re.findall(r"(\w+-\d+) (STATE_[A-Z]+)", (lab.directory / f"{language}.out").read_text())
        assert set(results) == {(job, "STATE_SUCCEEDED") for job in own}
    assert len(started()) == JOBS
    assert not (records / "violations").read_text()
    assert shell.poll() is None
    # Each of the three restarts ends the SSH connections of up to four jobs.
    assert len((records / "without-agent").read_text().split()) <= 12

    # A lease that a scheduler did not need expires by itself.
    until(lambda: {worker.state for worker in lab.admin.workers()} == {Worker.STATE_AVAILABLE}, 90)
    leftovers = ["pgrep", "--uid", str(USER_ID), "--ns", str(os.getpid()), "--nslist", "net"]
    until(lambda: subprocess.run(leftovers, check=False).returncode == 1, what="the last SSH session to end")

    # The demo measures the story's fourth metric, the latency, because a time limit would fail here on a busy machine.
    stats = lab.admin.call(GetPoolStatsRequest(name="pools/default"), GetPoolStatsResponse).stats
    assert stats.return_success_permille == 1000
    assert stats.health_pass_permille > 950
    assert stats.reuse_permille > 800


def a_job_reports_its_completion_over_grpc(lab):
    request = """'{"worker": "'$REMUDA_WORKER'", "jobId": "reporter", "workStopped": true, "wait": "600s"}'"""
    lab.file(
        "report.sh",
        f'grpcurl -cacert $REMUDA_CACERT -H "authorization: Bearer $(cat $REMUDA_TOKEN_FILE)" -d {request} '
        "${REMUDA_ENDPOINTS%%,*} remuda.v1.LeaseService/ReturnWorkerToPool | jq -r .waiting.reason; sleep 1; echo alive",
    )
    worker = acquire(lab.scheduler, "reporter").worker
    output = lab.guide.shell(f"remuda enter {worker} --job reporter --keep -- sh $PWD/report.sh")
    assert output == "JOB_RUNNING\nalive\n"
    lab.wait_for(worker, Worker.STATE_AVAILABLE)


def a_repeated_acquire_finds_only_its_own_lease(lab):
    lease = acquire(lab.scheduler, "repeated")
    assert acquire(lab.scheduler, "repeated").epoch == lease.epoch
    assert acquire(lab.admin, "repeated").epoch != lease.epoch


def acquire(client, job):
    request = AcquireWorkerRequest(pool="pools/default", job_id=job, wait={"seconds": 60})
    return client.call(request, AcquireWorkerResponse).lease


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
