"""A cluster for the console: `remuda dev` with free ports, in a folder of its own."""

import json
import os
import re
import signal
import subprocess
import time
from pathlib import Path

READY = 90
# `--root host` first takes a snapshot of this machine's system, whose size the tests do not control.
HOST_SNAPSHOT_TIMEOUT = 600
# Ports that `remuda dev` holds for its cluster, from that of the first replica on. Its own agents have none of the last.
PORTS = 200
CONSOLE = re.compile(r"^console: (http://\S+)\n", re.MULTILINE)


class Cluster:
    def __init__(self, executable, folder, *flags):
        self.folder = Path(folder)
        self.folder.mkdir()
        # Commands that the console shows begin with this word.
        self.remuda = self.folder / "remuda"
        self.remuda.symlink_to(Path(executable).resolve())
        self.log, self.started, self.environment = self.folder / "log", [], None
        self.agents = 0
        self.start("dev", "--base-port", "0", "--data-dir", self.folder / "dev", *flags)
        deadline = time.monotonic() + (HOST_SNAPSHOT_TIMEOUT if "host" in flags else READY)
        # The address is written by another thread than the word, so that either can come first.
        while "ready\n" not in (log := self.log.read_text()) or not (console := CONSOLE.search(log)):
            if self.started[0].poll() is not None or time.monotonic() > deadline:
                self.close()
                raise AssertionError(f"remuda dev is not ready:\n{log}")
            time.sleep(0.05)
        path = f"{self.folder}:{os.environ['PATH']}"
        endpoints = ",".join(child["endpoints"]["client"] for child in self.children("replica"))
        self.environment = {**os.environ, "PATH": path, "REMUDA_ENDPOINTS": endpoints}
        if "--secure" in flags:
            files = {"REMUDA_CACERT": "certs/ca.pem", "REMUDA_TOKEN_FILE": "admin.token"}
            self.environment |= {name: str(self.folder / "dev" / file) for name, file in files.items()}
        self.console = console[1]

    def start(self, *words):
        """Starts a command that runs on, until the cluster is closed at the latest."""
        how = {"env": self.environment, "stdin": subprocess.DEVNULL}
        # Behind the browser, which is on a machine of its own where people use it.
        with self.log.open("a") as log:
            self.started.append(subprocess.Popen(["nice", self.remuda, *words], stdout=log, stderr=log, **how))
        return self.started[-1]

    def close(self):
        for process in reversed(self.started):
            process.terminate()
        try:
            for process in self.started:
                process.wait(READY)
        finally:
            # All have ended, or one does not end.
            for process in self.started:
                process.kill()
                process.wait()

    def children(self, role):
        listed = json.loads((self.folder / "dev/dev.json").read_text())["children"]
        return sorted((child for child in listed if child["role"] == role), key=lambda child: int(child["id"]))

    def at(self, replica):
        """The console of a replica."""
        found = next(child for child in self.children("replica") if child["id"] == str(replica))
        return f"http://{found['endpoints']['admin']}/console/"

    def signal(self, replica, what):
        for child in self.children("replica"):
            if child["id"] == str(replica):
                os.kill(child["pid"], what)

    def kill(self, replica):
        """`remuda dev` starts it again."""
        self.signal(replica, signal.SIGKILL)

    def run(self, *words):
        """What a command says; it must succeed."""
        done = subprocess.run([self.remuda, *words], env=self.environment, capture_output=True, text=True, check=False)
        assert done.returncode == 0, f"{words}: {done.stderr}"
        return done.stdout

    def shell(self, line):
        """Runs a line as a person who has copied it does."""
        done = subprocess.run(["bash", "-c", line], env=self.environment, capture_output=True, text=True, check=False)
        assert done.returncode == 0, f"{line}: {done.stderr}"

    def ask(self, *words):
        return json.loads(self.run(*words, "-o", "json"))

    def leader(self, seconds=60):
        """The id of the replica that leads, once one does."""
        deadline = time.monotonic() + seconds
        while True:
            try:
                return int(self.ask("cluster", "status")["leaderId"])
            except AssertionError:
                if time.monotonic() > deadline:
                    raise
            time.sleep(0.05)

    def worker(self, name):
        return self.ask("worker", "get", name)["worker"]

    def until(self, name, state, seconds=60):
        """Waits until a worker has joined and is in a state."""
        full = "pools/{}/workers/{}".format(*name.split("/"))
        deadline = time.monotonic() + seconds
        while True:
            workers = self.ask("worker", "list").get("workers", [])
            worker = next((worker for worker in workers if worker["name"] == full), {})
            if worker.get("state") == f"STATE_{state}":
                return worker
            assert time.monotonic() < deadline, f"{name} is not {state}: {worker}"
            time.sleep(0.05)

    def job(self, job, *command, pool="default", selector=""):
        """Starts a job that holds a worker, or waits for one."""
        return self.start("run", "--pool", pool, "--job", job, "--selector", selector, "--wait", "5m", "--", *command)

    def agent(self, *workers, pool="default", **labels):
        """Has another host with these workers join a pool."""
        self.agents += 1
        host, _, first = self.children("replica")[0]["endpoints"]["client"].rpartition(":")
        listen = f"{host}:{int(first) + PORTS - self.agents}"
        endpoints = [f"http://{child['endpoints']['client']}" for child in self.children("replica")]
        pairs = ", ".join(f"{name} = {json.dumps(value)}" for name, value in labels.items())
        settings = f"""
            endpoints = {json.dumps(endpoints)}
            state_dir = {json.dumps(str(self.folder / workers[0]))}
            listen = {json.dumps(listen)}
        """
        for worker in workers:
            settings += f"""
                [[workers]]
                pool = {json.dumps(pool)}
                name = {json.dumps(worker)}
                labels = {{ {pairs} }}
            """
        file = self.folder / f"{workers[0]}.toml"
        file.write_text(settings)
        return self.start("agent", "--config", file, "--drain")
