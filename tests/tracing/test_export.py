"""Tests `remuda traces export` and the trace context of `remuda run` against real clusters."""

import json
import os
import re
import shutil
import signal
import ssl
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from opentelemetry.proto.trace.v1.trace_pb2 import Span, Status

from receiver import SILENCE, Receiver, Reply, values
from remuda_testbed import Dev, until
from remuda_testbed.http import serving
from remuda_testbed.machine import Machine, Process

TRACE = "1234567890abcdef" * 2
CALLER = "fedcba0987654321"
SECRET = "do-not-export-this"
LOGIN_PAGE = Reply(200, f"<html>{SECRET}</html>".encode(), {"content-type": "text/html"})


@pytest.fixture(scope="module")
def dev() -> Iterator[Dev]:
    with Dev(workers=1) as cluster:
        run_job(cluster, "first")
        yield cluster


@pytest.fixture
def receiver() -> Iterator[Receiver]:
    with serving(Receiver()) as server:
        yield server


def run_job(dev: Machine, job: str, *flags: str, **variables: str) -> list[str]:
    """Run a job until its worker is clean, and return the fields of its TRACEPARENT."""
    command = ["run", "--wait-clean", "--job", job, *flags, "--", "printenv", "TRACEPARENT"]
    return dev.run(*command, env=dev.environment | variables).strip().split("-")


def start_exporter(dev: Dev, url: str, *flags: str, **variables: str) -> Process:
    return dev.start("traces", "export", *flags, env=dev.environment | {"OTEL_EXPORTER_OTLP_ENDPOINT": url} | variables)


def export_once(dev: Dev, url: str, *flags: str, status: int = 0, **variables: str) -> str:
    exporter = start_exporter(dev, url, "--once", *flags, **variables)
    assert exporter.wait(90) == status
    return exporter.log.read_text()


def configure(dev: Dev, hook: str, probe: str = "true") -> None:
    settings = f"""
        [[pool]]
        name = "default"
        cleaning.attempts = 2
        cleaning.hooks.clean = {{ timeout = "2m", command = {json.dumps(["sh", "-c", hook])} }}
        health.probes = [{{ name = "alive", timeout = "30s", exec.command = {json.dumps(["sh", "-c", probe])} }}]
    """
    dev.run("pool", "apply", "-f", dev.file("pool.toml", settings))


def duration(span: Span) -> float:
    return (span.end_time_unix_nano - span.start_time_unix_nano) / 1e9


def check_nesting(trace: dict[str, Span]) -> None:
    by_id = {span.span_id: span for span in trace.values()}
    assert len(by_id) == len(trace)
    for span in trace.values():
        parent = span if span.name == "job" else by_id[span.parent_span_id]
        assert 0 < parent.start_time_unix_nano <= span.start_time_unix_nano
        assert span.start_time_unix_nano <= span.end_time_unix_nano <= parent.end_time_unix_nano


def test_trace_is_complete_although_the_leader_is_killed_during_the_return(receiver: Receiver) -> None:
    with Dev("--secure", replicas=3, workers=1) as dev:
        gate = dev.directory / "gate"
        gate.mkdir()
        gate.chmod(0o777)
        block = f"touch {gate}/reached; until [ -e {gate}/open ]; do sleep 0.05; done"
        configure(dev, f'echo {SECRET}; if [ "$REMUDA_JOB" = traced ]; then {block}; fi', f"echo {SECRET}")
        token = dev.file("viewer.token", dev.run("account", "create", "traces", "--role", "viewer"))
        token.chmod(0o600)
        exporter = start_exporter(dev, receiver.url, REMUDA_TOKEN_FILE=str(token))

        # The job has to wait for the only worker.
        lease = dev.directory / "lease.json"
        dev.run("acquire", "--job", "holder", "--wait", "1m", "--ttl", "10m", "--lease-file", lease)
        lease_secret = json.loads(lease.read_text())["secret"]
        flags = ["--job=traced", "--wait=5m", f"--env=KEY={SECRET}", f"--job-label=key={SECRET}"]
        caller = dev.environment | {"TRACEPARENT": f"00-{TRACE}-{CALLER}-01", "TRACESTATE": "a=b"}
        job = dev.start("run", *flags, "--", "sh", "-c", f"echo $TRACEPARENT $TRACESTATE {SECRET}", env=caller)
        until(lambda: "traced" in dev.run("jobs"), what="the job to wait")
        dev.run("return", "--lease-file", lease)

        until((gate / "reached").exists, what="the cleaning hook")
        assert dev.kill("replica", dev.leader())
        (gate / "open").touch()
        trace = until(lambda: receiver.trace("traced"), what="the trace")
        assert job.wait(60) == 0

        record = dev.query("returns", "get", values(trace["return"].attributes)["remuda.return"])["ret"]
        assert int(record["steps"][0]["term"]) < int(record["steps"][-1]["term"])
        assert values(trace["job"].attributes)["remuda.epoch_text"] == record["epoch"]
        parts = {f"{kind} {part['name']}": part for kind in ["step", "probe"] for part in record["receipt"][f"{kind}s"]}
        assert {"step stop", "step clean", "probe alive"} < set(parts)
        assert set(trace) == {"job", "wait", "lease", "return", "cleaning 1", "host check", *parts}
        for name, part in parts.items():
            assert duration(trace[name]) == pytest.approx(float(part["took"].removesuffix("s"))), name
        check_nesting(trace)
        assert duration(trace["wait"]) > 0
        assert {span.status.code for span in trace.values()} == {Status.STATUS_CODE_UNSET}
        assert (trace["job"].trace_id.hex(), trace["job"].parent_span_id.hex()) == (TRACE, CALLER)
        job.says(f"00-{TRACE}-{trace['lease'].span_id.hex()}-01 a=b")

        # The receipt contains the secret, so the exporter has seen it.
        assert SECRET in json.dumps(record)
        sent = b"".join(export.body + bytes(export.headers) for export in receiver.exports)
        for secret in [SECRET, lease_secret, token.read_text(), (dev.data / "admin.token").read_text()]:
            assert secret.strip().encode() not in sent

        exporter.kill()
        before = receiver.spans()
        assert len(before) == len(trace) + len(receiver.trace("holder"))
        receiver.exports.clear()
        export_once(dev, receiver.url)
        assert receiver.spans() == before


def test_failures_are_marked_where_they_happened(receiver: Receiver) -> None:
    with Dev(workers=1) as dev:
        configure(dev, f'echo {SECRET}; [ "$REMUDA_JOB" != failing ]')
        start_exporter(dev, receiver.url)
        assert dev.try_run("run", "--job", "failing", "--", "sh", "-c", "exit 3").returncode == 3
        trace = until(lambda: receiver.trace("failing"), what="the trace")

        check_nesting(trace)
        failed = {name for name, span in trace.items() if span.status.code == Status.STATUS_CODE_ERROR}
        assert failed == {"job", "lease", "return", "cleaning 1", "cleaning 2", "step clean"}
        assert trace["step clean"].parent_span_id == trace["cleaning 2"].span_id
        assert values(trace["lease"].attributes)["process.exit.code"] == 3
        assert "probe alive" not in trace
        assert all(SECRET.encode() not in export.body for export in receiver.exports)


def test_jobs_that_their_holders_did_not_return_have_traces(dev: Dev, receiver: Receiver) -> None:
    exporter = start_exporter(dev, receiver.url)
    dev.run("run", "--detach", "--job", "stopped", "--", "sleep", "600")
    dev.run("stop", "stopped", "--reason", SECRET)
    dev.run("acquire", "--job", "expired", "--wait", "1m", "--ttl", "2s")
    until(lambda: receiver.trace("expired"), what="the trace")
    exporter.stop()

    for job in ["stopped", "expired"]:
        trace = receiver.trace(job)
        check_nesting(trace)
        assert (trace["lease"].status.message, trace["return"].status.message) == (job.upper(), "")
    assert all(SECRET.encode() not in export.body for export in receiver.exports)


def test_job_that_could_not_start_has_a_trace(dev: Dev, receiver: Receiver) -> None:
    assert dev.try_run("acquire", "--job=typo", "--wait=1m", "--", "/missing/program").returncode == 127
    dev.until("default/w-1", "AVAILABLE")
    export_once(dev, receiver.url)
    assert receiver.trace("typo")["job"].status.code == Status.STATUS_CODE_ERROR


def test_only_a_valid_context_is_continued(dev: Dev, receiver: Receiver) -> None:
    valid = f"00-{TRACE}-{CALLER}-01"
    invalid = ["", "a,b=c", valid.upper(), f"{valid}-x", f"ff{valid[2:]}", valid.replace(CALLER, "0" * 16)]
    passed = [run_job(dev, f"invalid-{number}", TRACEPARENT=text) for number, text in enumerate(invalid)]
    assert run_job(dev, "future", TRACEPARENT=f"01{valid[2:]}-x")[:2] == ["00", TRACE]
    assert run_job(dev, "labeled", f"--job-label=traceparent={valid}")[1] == TRACE
    assert run_job(dev, "overridden", "--env=TRACEPARENT=mine", TRACEPARENT=valid) == ["mine"]
    assert run_job(dev, "crowded", *[f"--job-label=l{n}=x" for n in range(64)], TRACEPARENT=valid)[1] != TRACE
    assert run_job(dev, "unsampled", TRACEPARENT=f"00-{TRACE}-{CALLER}-00")[3] == "00"
    assert run_job(dev, "random", TRACEPARENT=f"00-{TRACE}-{CALLER}-ff")[3] == "03"

    export_once(dev, receiver.url)
    for number, fields in enumerate(passed):
        trace = receiver.trace(f"invalid-{number}")
        assert fields == ["00", trace["job"].trace_id.hex(), trace["lease"].span_id.hex(), "01"]
        assert not trace["job"].parent_span_id
    assert len({fields[1] for fields in passed}) == len(passed)
    assert receiver.trace("future")["job"].parent_span_id.hex() == CALLER
    assert receiver.trace("random")
    assert not receiver.trace("unsampled")


def test_flags_select_jobs(dev: Dev, receiver: Receiver) -> None:
    export_once(dev, receiver.url, "--since=0s")
    export_once(dev, receiver.url, "--pool=missing", status=3)
    assert not receiver.exports
    export_once(dev, receiver.url, "--since=1h", "--pool=default")
    assert receiver.trace("first")


def test_standard_variables_apply(dev: Dev, receiver: Receiver) -> None:
    export_once(
        dev,
        f"{receiver.url}/otlp/",
        OTEL_EXPORTER_OTLP_HEADERS="Authorization=Basic%20YQ==, x-team = web",
        OTEL_RESOURCE_ATTRIBUTES="service.name=ignored,site=a%2Cb",
        OTEL_SERVICE_NAME="farm",
        OTEL_BSP_MAX_EXPORT_BATCH_SIZE="5",
        OTEL_EXPORTER_OTLP_TIMEOUT="0",
        OTEL_BSP_EXPORT_TIMEOUT="0",
    )
    first = receiver.exports[0]
    assert (first.path, len(first.spans)) == ("/otlp/v1/traces", 5)
    assert (first.headers["authorization"], first.headers["x-team"]) == ("Basic YQ==", "web")
    assert first.headers["content-type"] == "application/x-protobuf"
    assert first.resource == {"service.name": "farm", "site": "a,b"}

    export_once(dev, receiver.url, OTEL_EXPORTER_OTLP_TRACES_ENDPOINT=f"{receiver.url}/exact")
    assert (receiver.exports[-1].path, receiver.exports[-1].resource) == ("/exact", {"service.name": "remuda"})


@pytest.mark.parametrize("setting", ["ENDPOINT", "PROTOCOL", "HEADERS", "TIMEOUT"])
def test_invalid_variable_is_named_but_not_quoted(dev: Dev, receiver: Receiver, setting: str) -> None:
    variable = f"OTEL_EXPORTER_OTLP_{setting}"
    log = export_once(dev, receiver.url, status=2, **{variable: SECRET})
    assert f"{variable} must" in log
    assert SECRET not in log


def test_collector_with_tls_must_be_trusted(dev: Dev) -> None:
    pem = dev.directory / "collector.pem"
    key = dev.directory / "collector.key"
    command = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=collector"
    command += " -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:false"
    subprocess.run([*command.split(), "-keyout", key, "-out", pem], check=True, capture_output=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pem, key)
    receiver = Receiver()
    receiver.socket = context.wrap_socket(receiver.socket, server_side=True)

    with serving(receiver):
        url = receiver.url.replace("http", "https")
        export_once(dev, url, status=1, OTEL_BSP_EXPORT_TIMEOUT="500")
        assert not receiver.exports
        export_once(dev, url, OTEL_EXPORTER_OTLP_CERTIFICATE=str(pem))
        assert receiver.trace("first")


def test_temporary_failures_lose_nothing(dev: Dev, receiver: Receiver) -> None:
    receiver.failures = [SILENCE, 503, 429]
    assert "dropped=0" in export_once(dev, receiver.url, OTEL_EXPORTER_OTLP_TIMEOUT="3000")
    assert receiver.trace("first")


def test_dropped_spans_are_counted(dev: Dev, receiver: Receiver) -> None:
    receiver.response.partial_success.rejected_spans = 2
    receiver.response.partial_success.error_message = "too old"
    assert 'spans=2 total=2 reason="too old"' in export_once(dev, receiver.url, status=1)
    everything = f"exported=0 dropped={len(receiver.spans())}\n"

    receiver.failures = [401] * 100
    log = export_once(dev, receiver.url, status=1)
    assert everything in log
    assert log.count("HTTP 401") == 100 - len(receiver.failures)

    receiver.failures = [SILENCE] * 100
    assert everything in export_once(dev, receiver.url, status=1, OTEL_BSP_EXPORT_TIMEOUT="200")


def test_export_resumes_when_an_absent_collector_appears(dev: Dev) -> None:
    port = next(dev.ports)
    url = f"http://127.0.0.1:{port}/{SECRET}"
    stopped = start_exporter(dev, url).says("cannot reach the collector")
    stopped.stop()
    stopped.says("some traces have not been sent")
    start_exporter(dev, url, OTEL_BSP_EXPORT_TIMEOUT="100").says("dropped spans").stop()

    exporter = start_exporter(dev, url).says("cannot reach the collector")
    with serving(Receiver(port)) as receiver:
        run_job(dev, "later")
        until(lambda: receiver.trace("later"), what="the trace")
        exporter.stop()
    assert receiver.trace("first")
    exporter.says("dropped=0")
    assert SECRET not in exporter.log.read_text()


def test_long_outage_loses_nothing(dev: Dev, receiver: Receiver) -> None:
    library = next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"), None)
    if not library:
        assert not os.environ.get("CI"), "libfaketime is not installed"
        pytest.skip("libfaketime is not installed")
    clock = dev.file("clock", "+0")
    receiver.failures = [503] * 1000
    variables = {"LD_PRELOAD": str(library), "FAKETIME_TIMESTAMP_FILE": str(clock), "FAKETIME_NO_CACHE": "1"}
    exporter = start_exporter(dev, receiver.url, **variables)
    until(lambda: receiver.request_times, what="the first request")

    dev.file("later", "+10h").replace(clock)
    until(lambda: re.search(r"seconds=36\d\d\d|dropped", exporter.log.read_text()), what="ten hours to pass")
    assert "dropped" not in exporter.log.read_text()
    receiver.failures = []
    until(lambda: "first" in receiver.jobs(), what="the trace")
    exporter.stop()


def test_spans_are_kept_until_the_endpoint_is_repaired(dev: Dev, receiver: Receiver) -> None:
    receiver.failures = [LOGIN_PAGE]
    assert "not with OTLP" in export_once(dev, receiver.url, status=1)

    receiver.failures = [LOGIN_PAGE, 401, 500]
    exporter = start_exporter(dev, receiver.url)
    until(lambda: receiver.trace("first"), what="the trace")
    exporter.stop()
    exporter.says("dropped=0")
    assert SECRET not in exporter.log.read_text()


def test_requests_shrink_until_they_fit(dev: Dev, receiver: Receiver) -> None:
    export_once(dev, receiver.url)
    everything = receiver.spans()
    receiver.exports.clear()
    receiver.max_bytes = 1000
    export_once(dev, receiver.url)
    assert receiver.spans() == everything

    receiver.failures = [413]
    assert "dropped=1\n" in export_once(dev, receiver.url, status=1, OTEL_BSP_MAX_EXPORT_BATCH_SIZE="1")


def test_retry_after_also_delays_the_next_spans(dev: Dev, receiver: Receiver) -> None:
    receiver.failures = [Reply(429, b"", {"retry-after": 2})]
    log = export_once(dev, receiver.url, status=1, OTEL_BSP_EXPORT_TIMEOUT="1500", OTEL_BSP_MAX_EXPORT_BATCH_SIZE="5")
    # On an overloaded machine, the exporter may give up before it has read the response.
    assert receiver.request_times[1] - receiver.request_times[0] >= 2 or "HTTP 429" not in log


def test_messages_of_the_collector_are_logged(dev: Dev, receiver: Receiver) -> None:
    receiver.response.partial_success.error_message = "nearly full"
    assert "nearly full" in export_once(dev, receiver.url)
    receiver.failures = [Reply(200, b"", LOGIN_PAGE.headers)]
    assert "check that spans arrive" in export_once(dev, receiver.url)

    # This message has the same field for its text as google.rpc.Status.
    refusal = Status(message="bad tenant").SerializeToString()
    for reply in [
        Reply(400, refusal, {"content-type": "application/x-protobuf"}),
        Reply(500, refusal, {"content-type": "application/x-protobuf"}),
        Reply(200, b'{"partialSuccess": {"rejectedSpans": "1", "errorMessage": "bad tenant"}}', {}),
        Reply(200, b'{"partial_success": {"rejected_spans": 1, "error_message": "bad tenant"}}', {}),
    ]:
        receiver.failures = [reply]
        assert "bad tenant" in export_once(dev, receiver.url, status=1)


def test_export_continues_with_the_records_of_a_restored_cluster(receiver: Receiver) -> None:
    with Machine() as machine:
        client, peer, admin, agent = (f"127.0.0.1:{next(machine.ports)}" for _ in range(4))
        machine.environment |= {
            "REMUDA_ENDPOINTS": client,
            "OTEL_EXPORTER_OTLP_ENDPOINT": receiver.url,
            # A request must not time out, and be repeated, while the exporter is paused.
            "OTEL_EXPORTER_OTLP_TIMEOUT": "0",
            "XDG_STATE_HOME": str(machine.directory / "state"),
            "XDG_CACHE_HOME": str(machine.directory / "cache"),
        }
        settings = f"""
            replica_id = 1
            data_dir = "{machine.directory}/data"
            cluster = ["1={peer},{client}"]
            listen = {{ client = "{client}", peer = "{peer}", admin = "{admin}" }}
        """
        machine.file("server.toml", settings)
        settings = f"""
            endpoints = ["{client}"]
            listen = "{agent}"
            state_dir = "{machine.directory}/agent"
            workers = [{{ pool = "default", name = "w" }}]
        """
        machine.file("agent.toml", settings)

        def start(daemon: str) -> Process:
            process = machine.spawn(daemon, machine.executable, daemon, f"--config={daemon}.toml")
            until(lambda: machine.try_run("pool", "list").returncode == 0, what="the cluster")
            return process

        server = start("server")
        machine.run("pool", "create", "default")
        worker = start("agent")
        exporter = machine.spawn("exporter", machine.executable, "traces", "export")
        run_job(machine, "sent", "--wait=1m")
        until(lambda: receiver.trace("sent"), what="the trace")

        # The exporter never sees the next job's events: its stream ends before them, and a restore discards them.
        with ExitStack() as paused:
            exporter.send_signal(signal.SIGSTOP)
            paused.callback(exporter.send_signal, signal.SIGCONT)
            server.kill()
            server = start("server")
            run_job(machine, "missed", "--wait=1m")
            machine.run("backup", "save", "backup.tar")
            server.kill()
            shutil.rmtree(machine.directory / "data")
            machine.run("backup", "restore", "backup.tar", "--config=server.toml")
            start("server")

        exporter.says("catching up")
        run_job(machine, "restored", "--wait=1m")
        until(lambda: receiver.trace("restored"), what="the trace")
        exporter.stop()
        assert receiver.jobs() == ["sent", "missed", "restored"]
        check_nesting(receiver.trace("missed"))

        receiver.exports.clear()
        machine.run("traces", "export", "--once", "--since=24h")
        assert receiver.jobs() == ["sent", "missed", "restored"]
        worker.stop()
