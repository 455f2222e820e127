"""A cluster with engines of `remuda runners`, and what must hold once these have nothing to do."""

import itertools
import json
import os
import ssl
import subprocess
import threading
import time
import urllib.request
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from cluster import Cluster

TOOLS = Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache")) / "remuda/tools"
STAND_INS = Path(__file__).with_name("software")
IS_ROOT = os.geteuid() == 0
# Where jobs find the files of `--software`. If the agent is not root, the directory is different for each lease.
UPLOADED = Path("/run/remuda/work")
needs_fresh_root = pytest.mark.skipif(not IS_ROOT, reason="a fresh root needs root")


def require(path):
    """Skips the test if a program that `.ci/deps` installs is missing. In CI, that is a failure."""
    if not path.exists():
        assert not os.environ.get("CI"), f"{path} is missing"
        pytest.skip(f"{path} is missing")
    return path


def until(holds, seconds=60):
    """What the condition gives, once that is true."""
    deadline = time.monotonic() + seconds
    while not (found := holds()):
        assert time.monotonic() < deadline, f"never: line {holds.__code__.co_firstlineno} of {holds.__qualname__}"
        time.sleep(0.1)
    return found


def fetch(url, body=None, method=None, **headers):
    """The text of an answer."""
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


@contextmanager
def serving(server):
    """Runs an HTTP server in a thread."""
    with server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield server
        finally:
            server.shutdown()


class QuietHandler(BaseHTTPRequestHandler):
    def read_body(self):
        return self.rfile.read(int(self.headers["content-length"] or 0))

    def respond(self, status, body, headers=()):
        """Sends bytes as they are, and anything else as JSON."""
        data = body if isinstance(body, bytes) else json.dumps(body).encode()
        self.send_response(status)
        for name, value in {"content-type": "application/json", "content-length": len(data), **dict(headers)}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(data)

    def log_message(self, *_):
        pass


class JsonServer(ThreadingHTTPServer):
    """Responds to each request with the status and body that `respond(path, request_body)` returns."""

    class Handler(QuietHandler):
        def handle_request(self):
            self.respond(*self.server.respond(self.path, json.loads(self.read_body() or "null")))

        do_GET = do_POST = handle_request  # noqa: N815

    def __init__(self, farm, respond):
        super().__init__(("127.0.0.1", next(farm.ports)), self.Handler)
        self.url, self.respond = f"http://127.0.0.1:{self.server_port}", respond


class Engine:
    def __init__(self, farm, words, environment):
        self.log = farm.folder / f"engine-{len(farm.started)}.log"
        with self.log.open("w") as log:
            how = {"env": {**farm.environment, **environment}, "stdin": subprocess.DEVNULL, "cwd": farm.folder}
            self.process = subprocess.Popen([farm.remuda, "runners", *words], stdout=log, stderr=log, **how)
        farm.started.append(self.process)

    def says(self, text, seconds=60):
        until(lambda: text in self.log.read_text() or self.process.poll() is not None, seconds)
        assert text in self.log.read_text(), self.log.read_text()
        return self

    def stop(self):
        self.process.terminate()
        assert self.process.wait(60) == 0, self.log.read_text()

    def kill(self):
        self.process.kill()
        self.process.wait()


class Farm(Cluster):
    def __init__(self, executable, folder, *flags):
        super().__init__(executable, folder, *flags)
        own = {"XDG_STATE_HOME": str(self.folder / "state"), "XDG_CACHE_HOME": str(self.folder / "cache")}
        tokens = ["GITEA_TOKEN", "GITHUB_TOKEN", "BUILDKITE_AGENT_TOKEN"]
        self.environment = {name: value for name, value in self.environment.items() if name not in tokens} | own
        # Of the block that `remuda dev` holds; its agents have none of these.
        self.ports = itertools.count(int(self.children("replica")[0]["endpoints"]["client"].rpartition(":")[2]) + 150)

    def runners(self, *words, **environment):
        return Engine(self, words, environment)

    def fails(self, *words, **environment):
        """Status and words of a command that must end by itself."""
        how = {"env": {**self.environment, **environment}, "cwd": self.folder, "timeout": 60}
        done = subprocess.run([self.remuda, *words], capture_output=True, text=True, check=False, **how)
        return done.returncode, done.stdout + done.stderr

    def let_job_finish(self, job):
        """Lets a job end that waits for the file `$HOME/go`. The status is ignored, since the lease may end first."""
        self.fails("exec", job, "--", "sh", "-c", 'touch "$HOME/go"')

    def file(self, name, text):
        (self.folder / name).write_text(text)
        return self.folder / name

    def script(self, name, text):
        """Creates an executable that consists of these lines of shell."""
        file = self.file(name, f"#!/bin/sh\n{text}\n")
        file.chmod(0o755)
        return file

    def check(self, system, *words, **environment):
        """Runs `remuda runners check`, on a worker that has no Docker daemon even if this machine has one."""
        no_docker = f"--env=DOCKER_HOST=unix://{self.folder}/no-docker.sock"
        return self.fails("runners", "check", system, no_docker, *words, **environment)

    def use_tls(self, server):
        """Gives a server a certificate for localhost from a new CA, and returns the CA's file."""
        directory = self.folder / "tls"
        self.run("cert", "ca", "--dir", directory)
        self.run("cert", "replica", "localhost", "--dir", directory)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(*(next(directory.glob(name)) for name in ["localhost.pem", "localhost*key*"]))
        server.socket = context.wrap_socket(server.socket, server_side=True)
        return directory / "ca.pem"

    def jobs(self, **labels):
        """Those with these labels: name and state, sorted."""
        jobs = self.ask("jobs", "--last", "1000")["jobs"]
        jobs = [job for job in jobs if labels.items() <= job.get("jobLabels", {}).items()]
        return sorted((job["jobId"], job["state"].removeprefix("STATE_").lower()) for job in jobs)

    def live(self):
        return [job for job in self.jobs() if job[1] in {"waiting", "running"}]

    def settles(self):
        """Every worker is back, nobody waits, and no runner has a file."""
        until(lambda: not self.live() and not list(self.folder.glob("state/remuda/runners/*/*.json")))
        until(lambda: {worker["state"] for worker in self.ask("worker", "list")["workers"]} == {"STATE_AVAILABLE"})

    def keeps_no(self, *secrets):
        """In the files of replicas, agents, workers and engines, and in events."""
        events = self.run("events")
        assert not [secret for secret in secrets if secret in events]
        places = [self.folder / "dev", self.folder / "state", self.log, *self.folder.glob("engine-*.log")]
        grep = ["grep", "-rlsF", "--devices=skip", *(f"--regexp={secret}" for secret in secrets), *places]
        # A return's files are deleted a moment after it.
        deadline = time.monotonic() + 30
        while found := subprocess.run(grep, capture_output=True, check=False).stdout:
            assert time.monotonic() < deadline, found

    def logs(self):
        return "\n".join(log.read_text() for log in sorted(self.folder.glob("engine-*.log")))
