"""A copy of the manifests, and the shell in which an operator follows the manual."""

import json
import shutil
import subprocess
from typing import Any

from remuda_testbed import Machine, until
from remuda_testbed.manual import REPOSITORY, code_blocks, read_page

PAGE = read_page("operations/containers.md")
# How many seconds a procedure may take. Kubernetes waits up to five minutes between attempts to start a pod.
TIMEOUT = 600
REPLICAS = "remuda"
WORKERS = "remuda-workers"


def is_ready(pod: Any) -> bool:
    """Return whether a pod passes its readiness probe and is not being deleted."""
    conditions = {condition["type"]: condition["status"] for condition in pod["status"].get("conditions", [])}
    return conditions.get("Ready") == "True" and "deletionTimestamp" not in pod["metadata"]


class Installation(Machine):
    """Operates Remuda in one namespace, from a copy of `cluster/k8s`."""

    def __init__(self, namespace: str) -> None:
        super().__init__()
        self.namespace = namespace
        ignore = shutil.ignore_patterns("certs")
        shutil.copytree(REPOSITORY / "cluster/k8s", self.directory, ignore=ignore, dirs_exist_ok=True)

        self.environment["PATH"] = f"{self.executable.parent}:{self.environment['PATH']}"
        for kind in ["CONFIG", "STATE", "CACHE"]:
            self.environment[f"XDG_{kind}_HOME"] = str(self.directory / kind.lower())

    def blocks(self, section: str) -> list[str]:
        """Return the code blocks of a section, with the namespace replaced where the manual says to."""
        return [
            block.replace("-n remuda ", f"-n {self.namespace} ").replace(".remuda.svc", f".{self.namespace}.svc")
            for block in code_blocks(PAGE, f"### {section}")
        ]

    def follow(self, *sections: str) -> str:
        """Run all commands of these sections in one shell, and return their standard output."""
        return self.shell("".join(block for section in sections for block in self.blocks(section)))

    def try_shell(self, script: str, **variables: str) -> subprocess.CompletedProcess[str]:
        """Run a script until a command fails or the time is up."""
        return subprocess.run(
            ["timeout", str(TIMEOUT), "bash", "-euo", "pipefail", "-c", script],
            cwd=self.directory,
            env=self.environment | variables,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
        )

    def shell(self, script: str, **variables: str) -> str:
        """Run a script, check that it succeeds, and return its standard output."""
        print(f"$ {script}")
        result = self.try_shell(script, **variables)
        print(result.stdout, result.stderr, sep="")
        assert result.returncode == 0, result.stderr
        return result.stdout

    def kubectl(self, arguments: str) -> str:
        """Run kubectl in the namespace, and check that it succeeds."""
        return self.shell(f"kubectl -n {self.namespace} {arguments}")

    def try_kubectl(self, arguments: str) -> subprocess.CompletedProcess[str]:
        """Run kubectl in the namespace, and return its status and output."""
        return self.try_shell(f"kubectl -n {self.namespace} {arguments}")

    def edit(self, name: str, old: str, new: str) -> None:
        """Replace the only occurrence of `old` in a file."""
        text = (self.directory / name).read_text()
        assert text.count(old) == 1, text
        self.file(name, text.replace(old, new))

    def log_in(self) -> None:
        """Save a login, and select it for all later commands."""
        self.follow("Log in")
        self.environment["REMUDA_CLUSTER"] = "prod"

    def query(self, *arguments: str) -> Any:
        """Run `remuda` with the saved login, and parse its JSON output."""
        return json.loads(self.run(*arguments, "-o", "json"))

    def pods(self, application: str) -> dict[str, Any]:
        """Return the pods of `REPLICAS` or `WORKERS` by name."""
        result = self.try_kubectl(f"get pods --selector app.kubernetes.io/name={application} -o json")
        assert result.returncode == 0, result.stderr
        return {pod["metadata"]["name"]: pod for pod in json.loads(result.stdout)["items"]}

    def pod_ids(self, application: str) -> set[str]:
        """Return the pods' unique ids, which change when a pod is replaced."""
        return {pod["metadata"]["uid"] for pod in self.pods(application).values()}

    def members(self) -> dict[str, str]:
        """Return the name of each member's pod, by replica id."""
        replicas = self.query("cluster", "status")["replicas"]
        return {replica["id"]: replica["peerEndpoint"].split(".")[0] for replica in replicas}

    def leader(self) -> str:
        """Return the name of the leader's pod."""
        return self.members()[until(lambda: self.query("cluster", "status").get("leaderId"), TIMEOUT, "a leader")]

    def wait_for_pods(self, application: str, count: int) -> None:
        """Wait until there are exactly `count` pods, and all are ready."""

        def poll() -> bool:
            return [is_ready(pod) for pod in self.pods(application).values()] == [True] * count

        until(poll, TIMEOUT, f"{count} ready pods of {application}", max_pause=2)

    def wait_until_healthy(self, replicas: int = 3) -> None:
        """Wait until all replicas are ready members, and the cluster passes its health checks."""
        self.wait_for_pods(REPLICAS, replicas)
        until(lambda: self.try_run("cluster", "status", "--check").returncode == 0, TIMEOUT, "a healthy cluster", 2)
        assert sorted(self.members().values()) == [f"remuda-{number}" for number in range(replicas)]

    def wait_for_free_workers(self) -> None:
        """Wait until both pods' workers are available, and those of all earlier pods are retired."""

        def poll() -> bool:
            states = [worker["state"] for worker in self.query("worker", "list").get("workers", [])]
            return [state for state in states if state != "STATE_RETIRED"] == ["STATE_AVAILABLE"] * 2

        self.wait_for_pods(WORKERS, 2)
        until(poll, TIMEOUT, "two available workers", max_pause=2)

    def describe(self) -> str:
        """Return the pods' status, events and logs, for the report of a failed test."""
        commands = [
            "get pods,pvc -o wide",
            "events | tail -n 40",
            "logs --selector app.kubernetes.io/name --prefix --tail 40 --ignore-errors",
            "exec remuda-0 -- remuda cluster status",
            "exec remuda-0 -- remuda worker list",
        ]
        return "\n".join(result.stdout + result.stderr for result in map(self.try_kubectl, commands))

    def uninstall(self) -> None:
        """Stop all pods, without waiting for their jobs, and delete the namespace."""
        self.kubectl("delete statefulsets,deployments --all")
        self.kubectl("delete pods --all --now --wait=false --ignore-not-found")
        self.kubectl(f"delete namespace {self.namespace} --ignore-not-found --wait=false")
