"""A cluster with `remuda runners` engines, and checks that they leave nothing behind once idle."""

import json
import os
import re
import shutil
import signal
import ssl
import subprocess
import urllib.request
from http.server import ThreadingHTTPServer
from pathlib import Path

import pytest

from remuda_testbed import Dev, until
from remuda_testbed.http import QuietHandler

TOOLS = Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache")) / "remuda/tools"
NODE = Path(shutil.which("node") or "node")
STAND_INS = Path(__file__).with_name("software")
IS_ROOT = os.geteuid() == 0
# Where jobs find the files of `--software`. If the agent is not root, the directory is different for each lease.
UPLOADED = Path("/run/remuda/work")
DEMAND_METRICS = re.compile(r"^(remuda_workers(?:_missing)?|remuda_queue_length)\{(.*)\} (\d+)$", re.MULTILINE)
needs_fresh_root = pytest.mark.skipif(not IS_ROOT, reason="a fresh root needs root")


def require(path):
    """Skips the test if a program that `.ci/deps` installs is missing. In CI, that is a failure."""
    if not path.exists():
        assert not os.environ.get("CI"), f"{path} is missing"
        pytest.skip(f"{path} is missing")
    return path


def fetch(url, body=None, method=None, **headers):
    """Sends a request, and returns the text of the response."""
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(url, data, {"content-type": "application/json", **headers}, method=method)
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=30) as answer:
            return answer.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            raise OSError(f"{url}: {error.code} {error.read()}") from None


def answers(url):
    try:
        return fetch(url)
    except OSError:
        return None


def readiness(address):
    """Returns the response of `/readyz`, which starts with the error if the check fails."""
    try:
        return fetch(f"http://{address}/readyz")
    except OSError as error:
        return str(error)


class JsonServer(ThreadingHTTPServer):
    """Responds to each request with the status and body that `respond(path, request_body)` returns."""

    class Handler(QuietHandler):
        def handle_request(self):
            self.respond(*self.server.respond(self.path, json.loads(self.read_body() or "null")))

        do_GET = do_POST = handle_request  # noqa: N815

    def __init__(self, farm, respond):
        super().__init__(("127.0.0.1", next(farm.ports)), self.Handler)
        self.url, self.respond = f"http://127.0.0.1:{self.server_port}", respond


class Farm(Dev):
    def __init__(self, *flags, **options):
        # The CI systems of these tests listen on loopback ports that are chosen after the cluster has started.
        super().__init__(*flags, **{"REMUDA_AGENT__NETWORK": "host"} | options)
        for name in ["GITEA_TOKEN", "GITHUB_TOKEN", "BUILDKITE_AGENT_TOKEN"]:
            self.environment.pop(name, None)

    def runners(self, *arguments, **environment):
        return self.start("runners", *arguments, env=self.environment | environment, stop_signal=signal.SIGKILL)

    def fails(self, *arguments, **environment):
        """Runs a command that may fail, and returns its status and all of its output."""
        done = self.try_run(*arguments, env=self.environment | environment, timeout=60)
        return done.returncode, done.stdout + done.stderr

    def runner_output(self) -> str:
        """Returns the output of all runners that have got a worker."""
        return "".join(self.fails("logs", name)[1] for name, _ in self.jobs() if name.startswith("w-"))

    def let_job_finish(self, job):
        """Creates `$HOME/go`, which the job waits for. Ignores the exit status, since the lease may end first."""
        self.fails("exec", job, "--", "sh", "-c", 'touch "$HOME/go"')

    def script(self, name, text):
        """Creates an executable that consists of these lines of shell."""
        file = self.file(name, f"#!/bin/sh\n{text}\n")
        file.chmod(0o755)
        return file

    def check(self, system, *words, **environment):
        """Runs `remuda runners check`, on a worker that has no Docker daemon even if this machine has one."""
        no_docker = f"--env=DOCKER_HOST=unix://{self.directory}/no-docker.sock"
        return self.fails("runners", "check", system, no_docker, *words, **environment)

    def use_tls(self, server):
        """Gives a server a certificate for localhost from a new CA, and returns the CA's file."""
        directory = self.directory / "tls"
        self.run("cert", "ca", "--dir", directory)
        self.run("cert", "replica", "localhost", "--dir", directory)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(*(next(directory.glob(name)) for name in ["localhost.pem", "localhost*key*"]))
        server.socket = context.wrap_socket(server.socket, server_side=True)
        return directory / "ca.pem"

    def jobs(self, **labels):
        """Returns the name and state of each job with these labels, sorted."""
        jobs = self.query("jobs", "--last", "1000")["jobs"]
        jobs = [job for job in jobs if labels.items() <= job.get("jobLabels", {}).items()]
        return sorted((job["jobId"], job["state"].removeprefix("STATE_").lower()) for job in jobs)

    def live(self):
        return [job for job in self.jobs() if job[1] in {"waiting", "running"}]

    def settles(self):
        """Waits until every worker is available, no job is left, and no runner has a state file."""
        until(lambda: not self.live() and not list(self.directory.glob("state/remuda/runners/*/*.json")))
        until(lambda: {worker["state"] for worker in self.query("worker", "list")["workers"]} == {"STATE_AVAILABLE"})

    def keeps_no(self, *secrets):
        """Checks that no secret is in an event, or in a file of a replica, agent, worker or engine."""
        events = self.run("events")
        assert not [secret for secret in secrets if secret in events]
        places = [self.data, self.directory / "state", *self.directory.glob("remuda-*.log")]
        grep = ["grep", "-rlsF", "--devices=skip", *(f"--regexp={secret}" for secret in secrets), *places]

        def files_with_secrets():
            found = subprocess.run(grep, capture_output=True, text=True, check=False).stdout
            print(found, end="")
            return found

        # A lease's files are deleted shortly after its return.
        until(lambda: not files_with_secrets(), 30, "the files with secrets to be deleted")

    def promql_returns(self, replicas, expected):
        """Returns whether each query in `expected` yields its list of values from the metrics of these replicas."""
        series = []
        for replica in replicas:
            text = fetch(f"http://{replica['endpoints']['admin']}/metrics")
            for name, labels, value in DEMAND_METRICS.findall(text):
                target = f'job="remuda",namespace="remuda",instance="{replica["id"]}"'
                series.append({"series": f"{name}{{{target},{labels}}}", "values": value})

        cases = [
            {"expr": query, "eval_time": "0m", "exp_samples": [{"labels": "{}", "value": value} for value in values]}
            for query, values in expected.items()
        ]
        tests = {"tests": [{"interval": "1m", "input_series": series, "promql_expr_test": cases}]}
        command = [TOOLS / "bin/promtool", "test", "rules", self.file("queries.yml", json.dumps(tests))]
        return subprocess.run(command, capture_output=True, check=False).returncode == 0
