"""Tests leases, commands and events on a real cluster, including crashes of its leader and agents."""

import asyncio
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from queue import SimpleQueue

import pytest
from grpc import ChannelConnectivity

import remuda
from remuda import _connections, _loop, aio
from remuda.v1.pool_pb2 import CreatePoolRequest, CreatePoolResponse
from remuda_testbed import until


def test_command_receives_input_and_environment(worker):
    script = 'cat; echo "$WORD $REMUDA_WORKER $REMUDA_EPOCH" >&2'
    done = worker.run(["sh", "-c", script], input="in\n" * 50_000, env={"WORD": "x"}, capture_output=True, text=True)
    assert done.stdout == "in\n" * 50_000
    assert done.stderr == f"x {worker.name} {worker.epoch}\n"
    assert worker.labels["os"] == "linux"


def test_output_is_forwarded_to_local_stdout_and_stderr(worker, capfdbinary):
    assert worker.run("printf 'out\\377'; printf err >&2; exit 3", shell=True).returncode == 3
    assert tuple(capfdbinary.readouterr()) == (b"out\xff", b"err")


def test_output_goes_to_a_file(worker, tmp_path):
    with (tmp_path / "log").open("wb") as log:
        worker.run("echo out; echo err >&2", shell=True, stdout=log, stderr=subprocess.STDOUT)
    assert (tmp_path / "log").read_text() == "out\nerr\n"


@pytest.mark.parametrize(
    ("command", "options", "expected"),
    [
        (["false"], {"check": True}, subprocess.CalledProcessError),
        (["sleep", "60"], {"timeout": 0.5}, subprocess.TimeoutExpired),
        (["no-such-program"], {}, FileNotFoundError),
        (["/etc/passwd"], {}, PermissionError),
    ],
)
def test_command_failures_raise_the_same_errors_as_subprocess(worker, command, options, expected):
    with pytest.raises(expected):
        worker.run(command, **options)
    worker.check()


def test_sequential_and_concurrent_commands_share_a_directory(worker):
    worker.run("echo first > file; mkfifo pipe", shell=True, check=True)
    with worker.start(["cat", "pipe"], stdout=subprocess.PIPE, text=True) as reader:
        assert (
            worker.run("cat file; echo second > pipe", shell=True, capture_output=True, text=True).stdout == "first\n"
        )
        assert list(reader) == ["second\n"]
        assert reader.wait() == 0
    assert worker.run("head -c 300000 /dev/zero", shell=True, capture_output=True).stdout == bytes(300_000)


def test_running_command_can_be_used_interactively(worker):
    script = "while read line; do echo got $line; done; echo over; exec sleep 60"
    talking = worker.start(script, shell=True, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    with talking as process:
        process.write("one\n")
        assert process.readline() == b"got one\n"
        process.close_input()
        with pytest.raises(BrokenPipeError):
            process.write("late\n")
        assert process.readline() == b"over\n"
        with pytest.raises(subprocess.TimeoutExpired):
            process.wait(timeout=0.1)
        assert process.returncode is None
    assert process.returncode == -signal.SIGTERM
    with pytest.raises(BrokenPipeError):
        process.write("two\n")
    with pytest.raises(FileNotFoundError):
        worker.start(["no-such-program"]).wait()


def test_concurrent_writes_to_stdin_all_arrive(worker):
    lines = [f"{number}\n" for number in range(100, 150)]
    with worker.start(["sort"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        with ThreadPoolExecutor(8) as threads:
            list(threads.map(process.write, lines))
        process.close_input()
        assert list(process) == lines
    with worker.start(["true"]) as process, pytest.raises(ValueError, match="stdin"):
        process.write("nobody reads this")


def test_upload_and_download_preserve_files_and_directories(worker, tmp_path):
    source = tmp_path / "source"
    (source / "deep").mkdir(parents=True)
    (source / "deep/large").write_bytes(b"0123456789" * 300_000)
    (source / "run").write_text("#!/bin/sh\necho ran\n")
    (source / "run").chmod(0o750)
    (source / "link").symlink_to("run")
    worker.upload(source)
    worker.upload(source / "run", "alone")
    assert worker.run("./alone; source/link", shell=True, capture_output=True, text=True).stdout == "ran\nran\n"
    worker.download("source", tmp_path / "back")
    worker.download("source/deep/.", tmp_path)
    assert (tmp_path / "large").read_bytes() == (tmp_path / "back/deep/large").read_bytes() == b"0123456789" * 300_000
    assert ((tmp_path / "back/run").stat().st_mode & 0o777, (tmp_path / "back/link").is_symlink()) == (0o750, True)
    for call, arguments in ((worker.upload, (tmp_path / "none",)), (worker.download, ("none", tmp_path))):
        with pytest.raises(OSError, match="no file or folder"):
            call(*arguments)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["back", "large", "source"]


def test_killed_command_has_a_negative_returncode(worker):
    assert worker.run("kill -9 $$", shell=True).returncode == -signal.SIGKILL


def test_lease_reports_missing_workers_missing_pools_and_bad_selectors(cluster):
    for wait in (0, 0.3):
        with pytest.raises(remuda.NoAvailableWorker):
            cluster.client.lease(selector="os=none", wait=wait)
    with pytest.raises(remuda.Error, match="POOL_NOT_FOUND"):
        cluster.client.lease("none")
    with pytest.raises(remuda.Error, match="selector: at byte"):
        cluster.client.lease(selector="a in (")


def test_a_selector_may_be_a_dict_of_labels(cluster):
    client = cluster.client
    labels = dict(client.workers()[0].labels)
    assert labels
    with client.lease(selector=labels, wait=60) as worker:
        assert labels.items() <= worker.labels.items()
    assert client.workers(selector={**labels, "os": "none"}) == []
    assert list(client.events(selector={"os": "none"}, follow=False)) == []
    for other in ({"os": "linux,arch=x"}, {"os!": "none"}, {"os": "=linux"}):
        with pytest.raises(remuda.Error, match="is not a valid label"):
            client.workers(selector=other)


def test_lease_all_and_lease_of_a_named_worker(cluster):
    with cluster.client.lease_all(2, wait=60, job="pair") as pair:
        assert len({worker.name for worker in pair}) == 2
        assert [worker.run(["true"]).returncode for worker in pair] == [0, 0]
        name = pair[0].name
        with pytest.raises(remuda.NoAvailableWorker):
            cluster.client.lease(name)
    with cluster.client.lease(name, wait=60) as worker:
        assert worker.name == name
        assert worker.labels["os"] == "linux"


def test_events_resume_from_a_token_without_duplicates(killable_cluster):
    cluster = killable_cluster
    with cluster.client.lease(wait=60) as worker:
        pass
    events = cluster.client.events(worker.name, since=1)
    seen = [next(event for event in events if event.epoch == worker.epoch)]
    # LEASE_CLAIMED appears only if the agent learns of the lease before it ends.
    seen.append(next(event for event in events if event.kind != "LEASE_CLAIMED"))
    assert [event.kind for event in seen] == ["WORKER_LEASED", "WORKER_RETURNING"]
    cluster.kill_leader()
    later = cluster.client.events(worker.name, since=events.token)
    while seen[-1].kind != "RETURN_ENDED":
        seen.append(next(later))
    positions = [(event.revision, event.ordinal) for event in seen]
    assert positions == sorted(set(positions))
    assert seen[-2].kind == "WORKER_CLEANED"


def test_watch_without_since_skips_past_events(cluster):
    def change(number):
        request = CreatePoolRequest(pool_id=f"made-{number}")
        return cluster.client.call(request, CreatePoolResponse).header.revision

    before = change(0)
    events = cluster.client.events()
    with ThreadPoolExecutor() as threads:
        first = threads.submit(next, events)
        for number in range(1, 1000):
            change(number)
            if first.done():
                break
        assert first.result().revision > before
        seen = SimpleQueue()
        others = threads.submit(lambda: [seen.put(event) for event in events])
        change(1000)
        seen.get(timeout=60)
        events.close()
        others.result(60)


def test_command_survives_crashes_of_the_leader_and_its_agent(killable_cluster, tmp_path):
    cluster = killable_cluster
    worker = cluster.client.lease(wait=60)
    script = "until [ -e go ]; do i=$((i + 1)); echo $i; sleep 0.05; done"
    log = tmp_path / "log"
    with log.open("wb") as file, ThreadPoolExecutor() as threads:
        running = threads.submit(worker.run, script, shell=True, stdout=file, check=True, timeout=60)
        until(log.read_text)
        cluster.kill_leader()
        assert cluster.kill("agent", worker.name.rpartition("-")[2])
        # The restarted agent runs this while the first command is still running.
        worker.run(["touch", "go"], check=True)
        running.result()
    lines = log.read_text().split()
    assert lines == [str(number + 1) for number in range(len(lines))]
    returned = cluster.client.wait_return(worker.give_back())
    assert returned.Result.Name(returned.result) == "RESULT_ACCEPTED"


def test_a_waiting_lease_leaves_a_frozen_leader(killable_cluster):
    cluster = killable_cluster
    leader = cluster.leader()
    # This opens the connection to the leader that the next lease uses.
    cluster.client.lease(wait=60).give_back()
    # With gRPC's default ping timeout of a minute, the wait would end first.
    with cluster.paused("replica", leader), cluster.client.lease(wait=50) as worker:
        worker.check()


def test_a_command_survives_a_pause_of_its_agent_that_outlasts_the_ping_timeout(killable_cluster, monkeypatch):
    short_timeout = dict(_connections.BULK_OPTIONS) | {"grpc.http2.ping_timeout_ms": 500}
    monkeypatch.setattr(_connections, "BULK_OPTIONS", tuple(short_timeout.items()))
    cluster = killable_cluster
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with cluster.client.lease(wait=60, ttl=300) as worker, worker.start(["cat"], **pipes) as process:
        process.write("before\n")
        assert process.readline() == "before\n"
        lease = worker._inner._lease
        connection = _loop.wait(lease.cluster.channels.agent(lease.execution_endpoint))
        with cluster.paused("agent", worker.name.rpartition("-")[2]):
            until(lambda: connection.channel.get_state() is not ChannelConnectivity.READY)
        assert process.communicate("after\n") == ("after\n", None)
        assert process.returncode == 0


@pytest.mark.usefixtures("cluster")
def test_concurrent_tasks_wait_for_workers():
    async def job(client, number):
        async with client.lease(wait=60) as worker:
            done = await worker.run(["echo", str(number)], capture_output=True)
            return int(done.stdout)

    async def run():
        async with aio.connect() as client:
            return await asyncio.gather(*(job(client, number) for number in range(12)))

    assert asyncio.run(run()) == list(range(12))


def test_an_interrupted_program_returns_its_worker(cluster):
    # Restore the SIGINT handler, because the signal is ignored if a shell started the tests in the background.
    program = """
import remuda, signal
signal.signal(signal.SIGINT, signal.default_int_handler)
with remuda.connect().lease(wait=60) as worker:
    print(worker.name, worker.epoch, flush=True)
    worker.run("echo running; exec sleep 60", shell=True)
"""
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen([sys.executable, "-c", program], **pipes) as running:
        try:
            name, epoch = running.stdout.readline().split()
            assert running.stdout.readline() == "running\n"
            running.send_signal(signal.SIGINT)
            assert "KeyboardInterrupt" in running.communicate(timeout=60)[1]
        finally:
            running.kill()
    for event in cluster.client.events(name, since=1):
        if (event.epoch, event.kind) == (int(epoch), "WORKER_RETURNING"):
            assert event.cause == "RETURNED"
            break


def test_the_pool_defaults_to_the_variable(cluster, monkeypatch):
    monkeypatch.setenv("REMUDA_POOL", "missing")
    for lease in (cluster.client.lease, lambda: cluster.client.lease_all(2)):
        with pytest.raises(remuda.Error, match="missing"):
            lease()
    cluster.client.lease("default", wait=60).give_back()
