"""Starts `remuda dev`, and adds jobs, agents and faults to its cluster."""

import json
import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from .machine import TIMEOUT, Machine, Process
from .wait import until

# `--root host` first copies this machine's system, which can have any size.
HOST_SNAPSHOT_TIMEOUT = 600


class Dev(Machine):
    """A running `remuda dev` with these flags and environment variables. `nice` lowers its CPU priority."""

    def __init__(self, *flags: str, replicas: int = 1, workers: int = 2, nice: bool = False, **variables: str) -> None:
        super().__init__()
        self.data = self.directory / "dev"
        self._prefix = ["nice"] if nice else []
        flags += ("--base-port=0", f"--data-dir={self.data}", f"--replicas={replicas}", f"--workers={workers}")
        with ExitStack() as on_failure:
            on_failure.push(self)
            process = self.start("dev", *flags, env=self.environment | variables)
            process.says("ready\n", HOST_SNAPSHOT_TIMEOUT if "host" in flags else TIMEOUT)
            self.endpoints = [child["endpoints"]["client"] for child in self.children("replica")]
            self.consoles = [f"http://{child['endpoints']['admin']}/console/" for child in self.children("replica")]
            self.console = self.consoles[0]
            process.says(f"console: {self.console}\n")
            on_failure.pop_all()

        # Commands and scripts find this cluster, and share no lease files or caches with other tests.
        (self.directory / "remuda").symlink_to(self.executable)
        self.environment["PATH"] = f"{self.directory}:{os.environ['PATH']}"
        self.environment["REMUDA_ENDPOINTS"] = ",".join(self.endpoints)
        paths = {"XDG_STATE_HOME": "state", "XDG_CACHE_HOME": "cache"}
        if "--secure" in flags:
            paths |= {"REMUDA_CACERT": "dev/certs/ca.pem", "REMUDA_TOKEN_FILE": "dev/admin.token"}
        self.environment |= {name: str(self.directory / path) for name, path in paths.items()}

    def start(self, command: str, *arguments: str | Path, **options: Any) -> Process:
        """Start `remuda` in the background."""
        name = f"remuda-{command}-{len(self.processes)}"
        return self.spawn(name, *self._prefix, self.executable, command, *arguments, **options)

    def shell(self, line: str) -> None:
        """Run a line in Bash, and check that it succeeds."""
        result = subprocess.run(["bash", "-c", line], env=self.environment, capture_output=True, text=True, check=False)
        assert result.returncode == 0, result

    def query(self, *arguments: str) -> Any:
        """Run `remuda`, and parse its JSON output."""
        return json.loads(self.run(*arguments, "-o", "json"))

    def children(self, role: str) -> list[Any]:
        """List the running processes with the role `replica` or `agent`, ordered by id."""
        children = json.loads((self.data / "dev.json").read_text())["children"]
        return sorted((child for child in children if child["role"] == role), key=lambda child: int(child["id"]))

    def kill(self, role: str, number: int | str, signal_number: int = signal.SIGKILL) -> bool:
        """Signal a replica or agent, and return whether it was running. `remuda dev` restarts one that exits."""
        pids = [child["pid"] for child in self.children(role) if child["id"] == str(number)]
        for pid in pids:
            os.kill(pid, signal_number)
        return bool(pids)

    @contextmanager
    def paused(self, role: str, number: int | str) -> Iterator[None]:
        """Pause a replica or agent until the end of the block. Its connections stay open."""
        assert self.kill(role, number, signal.SIGSTOP)
        try:
            yield
        finally:
            self.kill(role, number, signal.SIGCONT)

    def leader(self) -> int:
        """Wait until a replica leads, and return its id."""

        def poll() -> int:
            status = self.try_run("cluster", "status", "-o", "json")
            return int(json.loads(status.stdout).get("leaderId", 0)) if status.returncode == 0 else 0

        return until(poll, what="a leader")

    def until(self, name: str, state: str) -> Any:
        """Wait until the worker `POOL/NAME` has joined and is in `state`, and return it."""
        wanted = {"name": f"pools/{name.replace('/', '/workers/')}", "state": f"STATE_{state}"}.items()

        def poll() -> list[Any]:
            return [worker for worker in self.query("worker", "list").get("workers", []) if wanted <= worker.items()]

        return until(poll, what=f"{name} to be {state}")[0]

    def job(self, job: str, *command: str, pool: str = "default", selector: str = "") -> Process:
        """Start a job that holds a worker, or waits for one."""
        return self.start("run", "--pool", pool, "--job", job, "--selector", selector, "--wait", "5m", "--", *command)

    def agent(self, *workers: str, pool: str = "default", **labels: str) -> Process:
        """Start another agent, which adds these workers to a pool."""
        pairs = ", ".join(f"{name} = {json.dumps(value)}" for name, value in labels.items())
        settings = f"endpoints = {self.endpoints}\nlisten = '127.0.0.1:{next(self.ports)}'\n"
        settings += f"state_dir = '{self.directory / workers[0]}'\n"
        for worker in workers:
            settings += f"[[workers]]\npool = '{pool}'\nname = '{worker}'\nlabels = {{ {pairs} }}\n"
        return self.start("agent", "--config", self.file(f"{workers[0]}.toml", settings), "--drain")
