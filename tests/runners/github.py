"""The emulator of GitHub's scale sets from the crate `scaleset`, and a proxy that changes its responses."""

import json
import shutil
from contextlib import suppress
from http.server import ThreadingHTTPServer
from pathlib import Path
from urllib.parse import urlsplit

from farm import STAND_INS, TOOLS, answers, fetch
from remuda_testbed import until
from remuda_testbed.http import QuietHandler

TOKEN = "ghp_emulator"


class Github:
    def __init__(self, farm, *flags, directory="actions-runner"):
        self.farm, port = farm, next(farm.ports)
        self.url, self.software = f"http://127.0.0.1:{port}", farm.directory / directory
        farm.spawn("github", TOOLS / "bin/scaleset-emulator", "--port", str(port), "--long-poll-ms", "2000", *flags)
        # Imitate the directory of a runner that has been registered and has updated itself.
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


class ProxyHandler(QuietHandler):
    def handle_request(self):
        # Either side may be gone at the end of a test.
        with suppress(OSError):
            self.respond(*self.server.respond(self))

    do_GET = do_POST = do_PATCH = do_DELETE = handle_request  # noqa: N815


class Proxy(ThreadingHTTPServer):
    """Sits between the engine and the emulator, and removes runner names or labels from its responses."""

    def __init__(self, github):
        super().__init__(("127.0.0.1", next(github.farm.ports)), ProxyHandler)
        self.upstream = github.url.removeprefix("http://")
        self.address = f"127.0.0.1:{self.server_port}"
        github.url = f"http://{self.address}"
        self.unnamed = set()
        self.keeps_one_label = False
        # The result of a `JobCompleted` event that is added after each `JobStarted`, if any.
        self.premature_result = None
        self.refused_removals = 0
        # Called before a message that announces a job's start is passed on, and after its acknowledgement.
        self.before_job_started = self.after_job_started_acknowledged = lambda: None
        self.job_started_messages = set()

    def respond(self, request):
        with request.forward(self.upstream, timeout=30) as response:
            if request.command == "DELETE" and Path(urlsplit(request.path).path).name in self.job_started_messages:
                self.after_job_started_acknowledged()
            return response.status, self.edit(response.read().decode().replace(self.upstream, self.address)).encode()

    def edit(self, text):
        self.refused_removals += "JobStillRunningException" in text
        if self.keeps_one_label and text.startswith("{") and "labels" in (scale_set := json.loads(text)):
            return json.dumps(scale_set | {"labels": scale_set["labels"][:1]})
        if "RunnerScaleSetJobMessages" not in text:
            return text
        message = json.loads(text)
        events = json.loads(message["body"])
        if any(event["messageType"] == "JobStarted" for event in events):
            self.job_started_messages.add(str(message["messageId"]))
            self.before_job_started()
        if self.premature_result:
            early = {"messageType": "JobCompleted", "result": self.premature_result}
            events += [event | early for event in events if event["messageType"] == "JobStarted"]
        events = [event | {"runnerName": ""} if event["messageType"] in self.unnamed else event for event in events]
        return json.dumps(message | {"body": json.dumps(events)})
