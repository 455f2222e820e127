"""The part of GitHub's service that its real runner talks to, in front of the emulator of scale sets.

The emulator remains the source of truth: a runner is offered one of its assigned jobs, and the runner's conclusion
completes the job there.
"""

import base64
import json
import threading
import time
import uuid
from urllib.parse import urlsplit

from github import Proxy

NEVER = 4_000_000_000


def encode(value):
    return base64.b64encode(json.dumps(value).encode()).decode()


# The runner reads the expiry time from this token, but does not verify it.
JWT = ".".join(encode(part).rstrip("=") for part in [{"typ": "JWT", "alg": "none"}, {"exp": NEVER}]) + "."


def context(**values):
    return {"t": 2, "d": [{"k": key, "v": value} for key, value in values.items()]}


def step(name, reference, condition="success()", **inputs):
    inputs = {"type": 2, "map": [{"Key": key, "Value": value} for key, value in inputs.items()]}
    identity = {"id": str(uuid.uuid4()), "name": name, "displayName": name}
    return {"type": "action", **identity, "condition": condition, "reference": reference, "inputs": inputs}


def run(name, script, condition="success()"):
    """Returns a `run:` step."""
    return step(name, {"type": "script"}, condition, script=script)


def uses(name, path):
    """Returns a step that uses an action in the workspace."""
    return step(name, {"type": "repository", "repositoryType": "self", "path": path})


class RunnerService(Proxy):
    def __init__(self, github):
        super().__init__(github)
        self.github, self.lock = github, threading.Lock()
        self.steps, self.results, self.job_of_runner, self.to_cancel = {}, {}, {}, set()

    def queue(self, *steps):
        """Queues a job and returns its name."""
        with self.lock:
            name = self.github.queue("remuda")
            self.steps[name] = steps
        return name

    def edit(self, text):
        """Replaces the emulator's just-in-time configuration with one in the real format."""
        if "encodedJITConfig" not in text:
            return super().edit(text)
        response = json.loads(text)
        name = response["runner"]["name"]
        url = f"http://{self.address}/runner/{name}/"
        settings = {"AgentId": response["runner"]["id"], "AgentName": name, "WorkFolder": "_work", "Ephemeral": True}
        files = {
            ".runner": encode(settings | {"UseV2Flow": True, "ServerUrl": url, "ServerUrlV2": url}),
            ".credentials": encode({"Scheme": "OAuthAccessToken", "Data": {"token": JWT}}),
        }
        return json.dumps(response | {"encodedJITConfig": encode(files)})

    def respond(self, request):
        match urlsplit(request.path).path.split("/")[1:]:
            case ["runner", runner, *call]:
                body = json.loads(request.read_body() or "null")
                return self.respond_to_runner(runner, "/".join(call), body)
            case _:
                return super().respond(request)

    def respond_to_runner(self, runner, call, body):
        job = self.job_of_runner.get(runner)
        match call:
            case "session":
                return 200, {"sessionId": str(uuid.uuid4())}
            case "message":
                return self.next_message(runner, job)
            case "acquirejob":
                return 200, self.describe_job(runner, job)
            case "renewjob":
                return 200, {"lockedUntil": "2096-01-01T00:00:00Z"}
            case "completejob":
                self.results[job] = {result["name"]: result["conclusion"] for result in body["stepResults"]}
                self.github.ask(f"jobs/{job.removeprefix('job-')}/complete", {"result": body["conclusion"].lower()})
                return 200, {}
        return 404, {}

    def next_message(self, runner, job):
        if job in self.to_cancel:
            self.to_cancel.remove(job)
            kind, body = "JobCancellation", {"jobId": job_id(job), "timeout": "00:01:00"}
        elif not job and self.assign_job(runner):
            kind, body = "RunnerJobRequest", {"runner_request_id": "1", "run_service_url": self.url_for(runner)}
        else:
            # The real service holds the request open until it has a message.
            time.sleep(0.3)
            return 202, b""
        return 200, {"messageId": time.monotonic_ns(), "messageType": kind, "body": json.dumps(body)}

    def assign_job(self, runner):
        with self.lock:
            for job in self.github.ask("state")["jobs"]:
                if job["state"] == "assigned":
                    self.github.ask(f"jobs/{job['id']}/start", {"runnerName": runner})
                    self.job_of_runner[runner] = f"job-{job['id']}"
                    return True
        return False

    def url_for(self, runner):
        return f"http://{self.address}/runner/{runner}/"

    def describe_job(self, runner, job):
        authorization = {"scheme": "OAuth", "parameters": {"AccessToken": JWT}}
        endpoint = {"name": "SystemVssConnection", "url": self.url_for(runner), "authorization": authorization}
        contexts = {name: context() for name in ["matrix", "strategy", "needs", "inputs", "vars"]}
        return {
            "messageType": "RunnerJobRequest",
            "plan": {"planId": str(uuid.uuid4())},
            "timeline": {"id": str(uuid.uuid4())},
            "jobId": job_id(job),
            "jobName": job,
            "jobDisplayName": job,
            "variables": {},
            "contextData": contexts | {"github": context(repository="org/repo", server_url=f"http://{self.address}")},
            "steps": self.steps[job],
            "resources": {"endpoints": [endpoint]},
        }


def job_id(job):
    return str(uuid.uuid5(uuid.NAMESPACE_OID, job))
