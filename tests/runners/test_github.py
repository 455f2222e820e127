"""Scale sets, against the emulator of the crate `scaleset` and its faults."""

import base64
import json
import shutil
import subprocess
import threading
from contextlib import closing, suppress
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from farm import STAND_INS, TOOLS, answers, fetch, until

TOKEN = "ghp_emulator"


class Github:
    def __init__(self, farm, *flags):
        self.farm, port = farm, next(farm.ports)
        self.url, self.software = f"http://127.0.0.1:{port}", farm.folder / "actions-runner"
        words = [TOOLS / "bin/scaleset-emulator", "--port", str(port), "--long-poll-ms", "2000", *flags]
        farm.started.append(subprocess.Popen(words, stdout=subprocess.DEVNULL))
        # As a runner leaves its folder that has been registered, and has updated itself.
        for name in ["bin.2.400.0", "externals", "_work"]:
            (self.software / name).mkdir(parents=True)
        (self.software / "bin").symlink_to("bin.2.400.0")
        shutil.copy(STAND_INS / "Runner.Listener", self.software / "bin")
        for name in ["externals/node", ".credentials", "_work/checkout"]:
            (self.software / name).write_text("" if "node" in name else "of-an-earlier-runner")
        until(lambda: answers(f"{self.url}/_emulator/state"))

    def ask(self, path, body=None, method=None):
        return json.loads(fetch(f"{self.url}/_emulator/{path}", body, method) or "null")

    def engine(self, *more, scope="my-org", **environment):
        words = ["github", f"{self.url}/{scope}", "--software", self.software, *more]
        return self.farm.runners(*words, **{"GITHUB_TOKEN": TOKEN, **environment})

    def set(self):
        return self.ask("state")["scaleSets"][0]["id"]

    def queue(self, *labels):
        return f"job-{self.ask('jobs', {'scaleSetId': self.set(), 'labels': labels})['runnerRequestId']}"

    def cancel(self, job):
        self.ask(f"jobs/{job.removeprefix('job-')}/complete", {"result": "canceled"})

    def states(self):
        return [job["state"] for job in self.ask("state")["jobs"]]

    def fault(self, endpoint, times=1, **response):
        self.ask("faults", {"endpoint": endpoint, "response": {"kind": "status", **response}, "times": times})

    def settles(self):
        until(lambda: all(job["state"] == "completed" for job in self.ask("state")["jobs"]))
        self.farm.settles()
        assert not self.ask("state")["runners"]


class Proxy(ThreadingHTTPServer):
    """Sits between the engine and the emulator, and removes the runner's name from messages of some types."""

    def __init__(self, github):
        super().__init__(("127.0.0.1", next(github.farm.ports)), ProxyHandler)
        self.upstream = github.url.removeprefix("http://")
        self.address = f"127.0.0.1:{self.server_port}"
        self.unnamed = set()
        self.refused_removals = 0

    def edit(self, body):
        text = body.decode().replace(self.upstream, self.address)
        self.refused_removals += "JobStillRunningException" in text
        if "RunnerScaleSetJobMessages" not in text:
            return text.encode()
        message = json.loads(text)
        events = json.loads(message["body"])
        events = [event | {"runnerName": ""} if event["messageType"] in self.unnamed else event for event in events]
        return json.dumps(message | {"body": json.dumps(events)}).encode()


class ProxyHandler(BaseHTTPRequestHandler):
    def forward(self):
        # Either side may be gone at the end of a test.
        with suppress(OSError), closing(HTTPConnection(self.server.upstream, timeout=30)) as upstream:
            request = self.rfile.read(int(self.headers["content-length"] or 0))
            upstream.request(self.command, self.path, request, dict(self.headers))
            response = upstream.getresponse()
            body = self.server.edit(response.read())
            self.send_response(response.status)
            self.send_header("content-length", len(body))
            self.end_headers()
            self.wfile.write(body)

    do_GET = do_POST = do_PATCH = do_DELETE = forward  # noqa: N815

    def log_message(self, *_):
        pass


@pytest.fixture
def proxied(farm):
    github = Github(farm)
    with Proxy(github) as proxy:
        threading.Thread(target=proxy.serve_forever).start()
        github.url = f"http://{proxy.address}"
        yield github, proxy
        proxy.shutdown()


def test_more_jobs_than_workers_end_with_their_results_and_leave_no_credentials(farm):
    github = Github(farm, "--runner-group", "Linux hosts")
    engine = github.engine(
        "--group", "Linux hosts", "--labels", "remuda,linux", "--idle-timeout", "1s", scope="org/repo"
    )
    engine.says("ready")
    states = {"ok": "succeeded", "fail": "failed", "cancel": "stopped"}
    jobs = sorted((github.queue(label), states[label]) for label in ["ok", "fail", "cancel", "ok", "ok"])
    github.settles()
    assert [job for job in farm.jobs(repository="org.repo") if job[0].startswith("job-")] == jobs
    assert [label["name"] for label in github.ask("state")["scaleSets"][0]["labels"]] == ["remuda", "linux"]
    farm.keeps_no(TOKEN, "credentials-of-w-", "of-an-earlier-runner", base64.b64encode(b'{"emulator":"ht').decode())
    engine.stop()
    assert not github.ask("state")["sessions"]


def test_a_killed_engine_is_not_kept_out_by_its_own_session(farm):
    """actions/actions-runner-controller#3351."""
    github = Github(farm)
    engine = github.engine().says("ready")
    held = github.queue("hold")
    engine.says(f"{held} of org.repo runs on").kill()
    engine = github.engine().says("ready")
    second = github.engine("--state-dir", farm.folder / "second").says("waiting until the other engine's session ends")
    other = github.queue("ok")
    engine.says(f"{other} of org.repo on")
    second.kill()
    farm.fails("exec", held, "--", "sh", "-c", 'touch "$HOME/go"')
    github.settles()
    assert farm.jobs(repository="org.repo") == [(held, "succeeded"), (other, "succeeded")]


def test_a_refused_removal_is_tried_again(proxied):
    github, proxy = proxied
    proxy.unnamed = {"JobStarted", "JobCompleted"}
    engine = github.engine("--on-stop", "finish").says("ready")
    stuck = github.queue("hold")
    until(lambda: github.states() == ["running"])
    engine.process.terminate()
    until(lambda: proxy.refused_removals)
    github.cancel(stuck)
    assert engine.process.wait(60) == 0
    github.settles()


@pytest.mark.slow
@pytest.mark.parametrize("is_start_named", [False, True])
def test_a_stuck_runner_starves_no_later_job_and_gives_up_its_worker(farm, proxied, is_start_named):
    """actions/actions-runner-controller#4307, actions/runner#4617."""
    github, proxy = proxied
    proxy.unnamed = {"JobCompleted"} if is_start_named else {"JobStarted", "JobCompleted"}
    engine = github.engine("--idle-timeout", "1s").says("ready")
    stuck = github.queue("hold")
    until(lambda: proxy.refused_removals or f"{stuck} of org.repo runs on" in engine.log.read_text())
    github.cancel(stuck)
    github.queue("ok")
    until(lambda: github.states() == ["completed", "completed"])
    until(lambda: not farm.live(), seconds=120)
    github.settles()


@pytest.mark.slow
def test_no_fault_of_the_service_loses_a_job(farm):
    github = Github(farm)
    github.fault("adminConnection", status=401)
    engine = github.engine("--idle-timeout", "1s").says("ready")
    for fault in [
        lambda: github.fault("getMessage", 2, status=503),
        lambda: github.fault("acquireJobs", status=500),
        lambda: github.fault("deleteMessage", 2, status=502),
        lambda: github.fault("generateJitConfig", 2, status=500),
        lambda: github.fault("generateJitConfig", kind="rateLimit", status=403, retryAfterSecs=2, primary=False),
        lambda: github.fault("getMessage", kind="rateLimit", status=429, retryAfterSecs=1, primary=True),
        lambda: github.fault("runners", 2, status=503),
        lambda: github.ask("expire/admin-tokens", {}),
        lambda: github.ask(f"expire/queue-token/{github.set()}", {}),
        lambda: github.ask(f"expire/session/{github.set()}", {}),
    ]:
        fault()
        job = github.queue("fail")
        github.settles()
        assert farm.jobs().count((job, "failed")) == 1
    assert engine.process.poll() is None


@pytest.mark.slow
def test_idle_runners_are_removed_and_one_that_is_too_old_says_so(farm):
    github = Github(farm)
    engine = github.engine("--min-idle", "2")
    until(lambda: len(github.ask("state")["runners"]) == 2)
    engine.stop()
    github.settles()
    github.engine("--min-idle", "1", "--env", "TOO_OLD=1").says("no longer accepts this version of its runner").stop()
    github.settles()


def test_an_app_signs_in_and_a_wrong_token_is_named(farm):
    github, key = Github(farm, "--app-installation-id", "42"), farm.folder / "app.pem"
    subprocess.run(["openssl", "genrsa", "-traditional", "-out", key, "2048"], check=True, capture_output=True)
    app = ["--app-id", "Iv1.x", "--app-installation", "42", "--app-key-file"]
    github.engine(*app, key, GITHUB_TOKEN="").says("ready").stop()
    for words, wanted in [([], "401"), ([*app, farm.file("no.pem", "text")], "private key")]:
        status, said = farm.fails("runners", "github", f"{github.url}/my-org", *words, GITHUB_TOKEN="ghp_wrong")
        assert (status, wanted in said, "ghp_wrong" in said) == (2, True, False), said
