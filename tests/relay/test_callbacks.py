"""Hosts behind NAT serve everything by callback, and survive faults and narrow links."""

import json
import os
import re
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import grpc
import pytest

import remuda
from office import PREFERRING, ROUTES, shell
from private_cluster import REPLICAS, TIMEOUT, released_executable
from remuda.v1.agent_pb2 import WatchAssignmentsRequest, WatchAssignmentsResponse
from remuda.v1.callback_pb2 import AnswerCallbackRequest, AnswerCallbackResponse
from remuda.v1.job_pb2 import GetJobOutputRequest, GetJobOutputResponse, VisitJobRequest, VisitJobResponse
from remuda_testbed import until
from test_commands import COUNTER, check_counter_output, remaining_output, stop_counter
from test_refusals import Caller, lease

pytestmark = pytest.mark.routes(*ROUTES)
THROUGH_FIRST_REPLICA = ("--endpoints", PREFERRING[1])


def call(caller, kind, method, request, response_type):
    create = getattr(caller.channel, kind)
    stub = create(f"/remuda.v1.{method}", lambda message: message.SerializeToString(), response_type.FromString)
    return stub(request, metadata=caller.metadata, timeout=TIMEOUT)


def agent_id(cluster, pool):
    return json.loads((cluster.directory / pool / "agent.json").read_text())["id"]


def sessions(cluster, pool):
    """Returns the log lines in which the pool's agent has reported a new session."""
    return [line for line in (cluster.directory / f"{pool}.log").read_text().splitlines() if "session opened" in line]


@contextmanager
def idle_job(cluster, name, pool="ci"):
    cluster.run("run", "--pool", pool, "--wait", "1m", "--job", name, "--detach", "--", "sleep", "3600")
    try:
        yield
    finally:
        cluster.try_run("stop", name)


def check_succeeds(process, timeout=TIMEOUT):
    _, errors = process.communicate(timeout=timeout)
    assert process.returncode == 0, errors


@pytest.mark.sample
def test_nobody_can_connect_to_the_host(cluster):
    assert not cluster.can_connect_to_office([])
    assert not cluster.can_connect_to_office(cluster.inside)
    has_port = cluster.route == "passthrough"
    assert cluster.can_connect_to_office(cluster.office) == has_port
    assert bool(shell(cluster.office, "ss -Htln")) == has_port


def test_runner_works_and_the_console_reads_its_output(cluster):
    runner = ["sh", "-c", "echo listening; exec sleep 600"]
    engine = cluster.spawn("runners", cluster.executable, "runners", "command", "--pool", "ci", "--", *runner)

    def find_runner():
        jobs = json.loads(cluster.run("jobs", "-o", "json")).get("jobs", [])
        # The job has a provisional id until the runner has started.
        running = (job for job in jobs if job["state"] == "STATE_RUNNING" and job["jobId"] != "runner")
        return next((job for job in running if "listening" in cluster.try_run("logs", job["jobId"]).stdout), None)

    job = until(find_runner, TIMEOUT, "the runner")
    name = {"worker": job["worker"], "epoch": int(job["epoch"])}
    admin = Caller(cluster, "admin")
    with admin.channel:
        visit = call(admin, "unary_unary", "JobService/VisitJob", VisitJobRequest(**name), VisitJobResponse)
        request = GetJobOutputRequest(output={"lease": name | {"secret": visit.secret}}, list=True)
        listed = call(admin, "unary_unary", "JobService/GetJobOutput", request, GetJobOutputResponse)
        request.list = False
        request.output.id = listed.commands.commands[-1].id
        assert "listening" in str(call(admin, "unary_unary", "JobService/GetJobOutput", request, GetJobOutputResponse))

    engine.kill()
    cluster.run("stop", job["jobId"])


def test_released_client_needs_no_change(cluster, tmp_path):
    (tmp_path / "input").write_text("hello\n")
    command = [released_executable(), "run", "--pool", "ci", "--fetch", "output", ".", "--"]
    subprocess.run(
        [*command, "cp", "input", "output"], cwd=tmp_path, env=cluster.environment, check=True, timeout=TIMEOUT
    )
    assert (tmp_path / "output").read_text() == "hello\n"


@pytest.mark.routes("forwarded")
@pytest.mark.parametrize("victim", [1, 2, 3], ids=["relaying", "forwarding", "watched"])
@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "frozen"])
def test_output_and_copies_survive_a_faulty_replica(cluster, tmp_path, fault, victim):
    """Once replica 2 has failed, the agent's watch stays with replica 3."""
    replica = cluster.replicas[victim]
    try:
        check_survives(cluster, tmp_path, f"fault-{fault}-{victim}", lambda: replica.send_signal(fault))
    finally:
        replica.send_signal(signal.SIGCONT)


@pytest.mark.routes("forwarded", "direct")
def test_output_and_copies_survive_a_nat_that_forgets(cluster, tmp_path):
    check_survives(cluster, tmp_path, "forgotten", lambda: shell(cluster.router, "conntrack --flush"))


def check_survives(cluster, directory, job, inject_fault):
    payload = os.urandom(8 << 20)
    (directory / "payload").write_bytes(payload)
    run = cluster.command(*THROUGH_FIRST_REPLICA, "run", "--pool", "ci", "--job", job, "--", "sh", "-c", COUNTER)
    first = run.stdout.readline()

    def bytes_to_office():
        return json.loads(shell(cluster.router, "tc -json -stats qdisc show dev lan"))[0]["bytes"]

    with ThreadPoolExecutor() as threads, run:
        rest = threads.submit(remaining_output, run)
        with cluster.narrow_office_link():
            copy = cluster.command(*THROUGH_FIRST_REPLICA, "cp", directory / "payload", f"{job}:")
            until(lambda: bytes_to_office() > 1 << 20, TIMEOUT, "the copy to start")
            inject_fault()
            assert copy.poll() is None
        check_succeeds(copy)

        cluster.run(*THROUGH_FIRST_REPLICA, "cp", f"{job}:payload", directory / "copy")
        assert (directory / "copy").read_bytes() == payload
        stop_counter(cluster, job)
        check_counter_output((first + rest.result()).splitlines())
    assert run.returncode == 0


@pytest.mark.routes("forwarded")
@pytest.mark.parametrize("link", ["narrow_office_link", "narrow_peer_link"])
def test_twenty_copies_end_no_session_and_cause_no_election(cluster, tmp_path, link):
    payload = os.urandom(2 << 20)
    (tmp_path / "payload").write_bytes(payload)

    def copy_all(paths):
        for copy in [cluster.command(*THROUGH_FIRST_REPLICA, "cp", *paths(number)) for number in range(20)]:
            check_succeeds(copy, 2 * TIMEOUT)

    def disruptions():
        return cluster.header()["term"], sessions(cluster, "ci")

    with idle_job(cluster, link), ExitStack() as cleanup:
        stalled = cluster.command(*THROUGH_FIRST_REPLICA, "exec", link, "--", "sh", "-c", "yes | head -c 20000000")
        cleanup.enter_context(stalled)
        cleanup.callback(stalled.kill)
        stalled.stdout.readline()
        before = disruptions()
        written = cluster.raft_bytes_written()

        with getattr(cluster, link)():
            copy_all(lambda number: (tmp_path / "payload", f"{link}:copy-{number}"))
            copy_all(lambda number: (f"{link}:copy-{number}", tmp_path / f"copy-{number}"))

        assert disruptions() == before
        assert 0 < cluster.raft_bytes_written() - written < 5 * len(payload), "Raft's threads carried copies"
        assert len(remaining_output(stalled)) == 20_000_000 - 2
        assert stalled.wait(TIMEOUT) == 0
    assert all((tmp_path / f"copy-{number}").read_bytes() == payload for number in range(20))


@pytest.mark.routes("forwarded")
def test_callbacks_leak_nothing_and_stay_out_of_the_log(cluster):
    def descriptors():
        processes = [*cluster.replicas.values(), cluster.agents[0]]
        return sum(len(list(Path(f"/proc/{process.pid}/fd").iterdir())) for process in processes)

    callers = [Caller(cluster, "alice") for _ in REPLICAS]
    with lease(cluster, "ci") as proof:
        open_before = descriptors()
        began = time.monotonic()
        revision = int(cluster.header()["revision"])
        for caller in callers:
            with caller.channel:
                assert not any(caller.refusal(proof) for _ in range(334))

        # The log gets one entry per second to advance its clock, and a few for health checks.
        entries = int(cluster.header()["revision"]) - revision
        assert entries < time.monotonic() - began + 50
        until(lambda: descriptors() <= open_before + 10, TIMEOUT, "the descriptors to be closed")


@pytest.mark.routes("direct")
def test_ticket_works_once_and_only_for_its_agent(cluster):
    agent = cluster.add_agent("tickets")
    own, other = agent_id(cluster, "tickets"), agent_id(cluster, "ci")
    session = int(re.search(r"session=(\d+)", sessions(cluster, "tickets")[-1])[1])
    admins = [Caller(cluster, "admin") for _ in REPLICAS]
    alice = Caller(cluster, "alice")

    def present(caller, agent_id, ticket):
        opening = AnswerCallbackRequest(agent_id=agent_id, ticket=ticket, replica_id=request.replica_id)
        try:
            list(
                call(caller, "stream_stream", "CallbackService/AnswerCallback", iter([opening]), AnswerCallbackResponse)
            )
        except grpc.RpcError as failed:
            return remuda.errors.from_rpc(failed, "").reason
        return "accepted"

    with lease(cluster, "tickets") as proof, ThreadPoolExecutor() as threads:
        watching = WatchAssignmentsRequest(agent_id=own, session=session)
        watch = call(admins[0], "unary_stream", "AgentService/WatchAssignments", watching, WatchAssignmentsResponse)
        next(watch)
        agent.send_signal(signal.SIGSTOP)
        try:
            refusal = threads.submit(alice.refusal, proof)
            message = next(message for message in watch if message.callbacks)
            assert proof.secret not in message.SerializeToString()
            request = message.callbacks[0]
            used, unused = request.tickets

            assert present(alice, own, used) == "ROLE_MISSING"
            assert {present(admin, other, used) for admin in admins} == {"TICKET_UNKNOWN"}
            assert [present(admin, own, used) for admin in admins] == ["accepted", "TICKET_UNKNOWN", "TICKET_UNKNOWN"]
            assert "did not call back" in refusal.result().message
            assert present(admins[0], own, unused) == "TICKET_UNKNOWN"
        finally:
            agent.send_signal(signal.SIGCONT)
            for caller in (alice, *admins):
                caller.channel.close()
    agent.terminate()


@pytest.mark.routes("direct", "forwarded")
def test_removing_an_agent_closes_its_callbacks(cluster):
    agent = cluster.add_agent("removed")
    alice = Caller(cluster, "alice")
    with (
        alice.channel,
        lease(cluster, "removed", is_returned=False) as proof,
        alice.relay(proof, keep_open=True) as responses,
    ):
        cluster.admin("account", "remove", f"agents/{agent_id(cluster, 'removed')}", "--stop")
        # An open callback has a keepalive message every two seconds.
        assert sum(not response.data for response in responses) <= 5
    agent.terminate()


@contextmanager
def no_new_connections(cluster):
    """Lets the office keep its connections, and drops its attempts to open others."""
    chain = "nft 'add chain ip blocked transit { type filter hook forward priority filter; }'"
    shell(cluster.router, f"nft add table ip blocked; {chain}; nft add rule ip blocked transit ct state new drop")
    try:
        yield
    finally:
        shell(cluster.router, "nft delete table ip blocked")


def add_hosts(cluster, pool, hosts, shared_name=None):
    """Creates a pool with three workers on each host. `hosts` maps each name to the function that starts its agent."""
    cluster.admin("pool", "create", pool)
    settings = (cluster.directory / "ci.toml").read_text().partition("[[workers]]")[0]
    agents = []
    for host, spawn in hosts.items():
        labels = f'host = "{shared_name or host}", machine = "{host}"'
        workers = f'[[workers]]\npool = "{pool}"\ncount = 3\nlabels = {{ {labels} }}'
        cluster.file(f"{host}.toml", settings.replace('/ci"', f'/{host}"') + workers)
        agents.append(spawn(host, cluster.executable, "agent", "--config", f"{host}.toml"))

    until(lambda: cluster.admin("worker", "list", "--pool", pool).count("Available") == 3 * len(hosts), TIMEOUT)
    return agents


def start_clients(cluster, pool, script="true"):
    """Runs a shell script with `remuda run`, `remuda acquire` and the Python client. Returns the three processes."""
    options = ["--pool", pool, "--wait", "5m", "--"]
    command = ["sh", "-c", script]
    program = f"""import remuda
with remuda.connect() as client, client.lease({pool!r}, wait=300) as worker:
    worker.run({command!r}, check=True)"""
    return [
        cluster.spawn(f"{pool}-run", cluster.executable, "run", *options, *command),
        cluster.spawn(
            f"{pool}-exec", cluster.executable, "acquire", *options, cluster.executable, "exec", "--", *command
        ),
        cluster.spawn(f"{pool}-python", sys.executable, "-c", program),
    ]


def check_all_succeed(clients):
    assert [client.log.read_text() for client in clients if client.wait(TIMEOUT) != 0] == []


@pytest.mark.routes("direct")
def test_jobs_leave_hosts_that_cannot_call_back_and_wait_for_a_busy_one(cluster):
    hosts = {"stuck-1": cluster.spawn_on_host, "stuck-2": cluster.spawn_on_host, "spare": cluster.spawn_inside}
    agents = add_hosts(cluster, "mixed", hosts)
    agents += add_hosts(cluster, "lonely", {"stuck-3": cluster.spawn_on_host})
    occupy = ["run", "--pool", "mixed", "--selector", "host=spare", "--detach", "--", "sleep", "3600"]
    busy = [cluster.run(*occupy).strip() for _ in range(3)]

    with no_new_connections(cluster):
        clients = start_clients(cluster, "mixed")
        lonely = cluster.command("run", "--pool", "lonely", "--wait", "1h", "--", "true")
        _, errors = lonely.communicate(timeout=TIMEOUT)

        until(lambda: clients[0].log.read_text().count("does not answer") >= 2, TIMEOUT, "both hosts to be given up")
        for job in busy:
            cluster.run("stop", job)
        check_all_succeed(clients)

    assert clients[0].log.read_text().count("does not answer") == 2
    assert (lonely.returncode, errors.count("does not answer")) == (125, 1), errors
    assert not re.search("outbound.invalid|`listen`", errors)
    for host in ("stuck-1", "stuck-2"):
        until(lambda host=host: host in cluster.try_run("needs").stdout, TIMEOUT, f"{host} to be listed")
    cluster.stop(agents)


@pytest.mark.routes("direct")
def test_jobs_find_a_working_host_with_the_name_of_a_failed_one(cluster):
    agents = add_hosts(cluster, "clones", {"broken": cluster.spawn_on_host, "working": cluster.spawn_inside}, "vm")
    occupy = ["run", "--pool", "clones", "--selector", "machine=working", "--detach", "--", "sleep", "3600"]
    busy = [cluster.run(*occupy).strip() for _ in range(3)]

    with no_new_connections(cluster):
        clients = start_clients(cluster, "clones")
        until(lambda: "does not answer" in clients[0].log.read_text(), TIMEOUT, "the host to be given up")
        # The clients must find the one worker that becomes free, whichever they have been waiting for.
        cluster.run("stop", busy.pop(1))
        check_all_succeed(clients)

    cluster.run("stop", *busy)
    cluster.stop(agents)


@pytest.mark.routes("direct")
def test_slow_callback_costs_no_second_worker(cluster):
    agents = add_hosts(cluster, "distant", dict.fromkeys(["far-1", "far-2"], cluster.spawn_on_host))

    def count_leases():
        return len(cluster.admin("jobs", "--pool", "distant", "--all").splitlines()[1:])

    with no_new_connections(cluster):
        clients = start_clients(cluster, "distant")
        until(lambda: count_leases() >= len(clients), TIMEOUT, "the leases")
        # This exceeds the time that an agent without callbacks has to respond.
        time.sleep(2.5)

    check_all_succeed(clients)
    assert count_leases() == len(clients)
    cluster.stop(agents)


@pytest.mark.routes("terminating")
def test_attached_jobs_survive_a_long_cluster_outage(cluster, monkeypatch):
    monkeypatch.setitem(cluster.environment, "REMUDA_HOST_TIMEOUT", "1m")
    clients = start_clients(cluster, "ci", "echo started; sleep 60")
    for client in clients:
        client.says("started")

    for replica in cluster.replicas.values():
        replica.kill()
    # This exceeds the minute for which these clients wait for a silent host.
    time.sleep(80)
    cluster.restart_killed_replicas()

    check_all_succeed(clients)


@pytest.mark.routes("direct")
def test_denied_relay_is_final_for_a_host_without_a_port(cluster, tmp_path):
    flags = ["--lease-file", tmp_path / "lease"]
    cluster.run("acquire", "--pool", "ci", "--wait", "1m", *flags)
    result = cluster.try_run("--token-file", cluster.token("bob"), "exec", *flags, "--", "true")
    cluster.run("return", *flags)

    assert "reason: ROLE_MISSING" in result.stderr, result


@pytest.mark.routes("direct")
def test_following_output_ends_when_the_account_is_removed(cluster):
    token = cluster.token("follower")
    cluster.admin("account", "create", "follower", "--role", "client", "--out", token)
    start = ["run", "--pool", "ci", "--wait", "1m", "--detach", "--", "sh", "-c", "echo started; sleep 3600"]
    job = cluster.run("--token-file", token, *start).strip()
    follower = cluster.command("--token-file", token, "logs", "--follow", job)
    assert follower.stdout.readline() == "started\n"

    cluster.admin("account", "remove", "follower", "--keep-jobs")
    assert "reason: TOKEN_UNKNOWN" in follower.communicate(timeout=TIMEOUT)[1]
    cluster.admin("stop", job)


@pytest.mark.routes("direct")
def test_job_starts_over_a_congested_link(cluster):
    # A constant stream keeps the router's queue at 0.7 seconds, without ever causing a loss.
    flood = """import socket, subprocess, json, time
link = socket.socket(type=socket.SOCK_DGRAM)
link.setsockopt(socket.SOL_SOCKET, 32, 8 << 20)  # SO_SNDBUFFORCE
for _ in range(3000):
    queue = json.loads(subprocess.check_output("tc -json -stats qdisc show dev wan".split()))[0]
    for _ in range((850_000 - queue["backlog"]) // 1_400):
        link.sendto(bytes(1_358), ("198.51.100.1", 9))
    time.sleep(0.02)"""
    agent = cluster.add_agent("congested", workers=8)

    with cluster.narrow_office_link():
        other_traffic = cluster.spawn("flood", *cluster.router, sys.executable, "-c", flood)
        until(lambda: json.loads(shell(cluster.router, "tc -j -s qdisc show dev wan"))[0]["backlog"] > 700_000)
        result = cluster.try_run("run", "--pool", "congested", "--", "echo", "hi")
        other_traffic.kill()

    assert (result.stdout, "does not answer" in result.stderr) == ("hi\n", False), result
    agent.stop()
