"""A cluster in containers, which an ordinary user operates from a laptop as the manual describes."""

import json
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from threading import Event
from typing import Any

from containers import TIMEOUT, USER, Container, image_with_package
from remuda_testbed import until
from remuda_testbed.manual import code_blocks, read_page

SERVER = "remuda-server"
AGENT = "remuda-agent"
INSTALLATION = "".join(code_blocks(read_page("operations/install.md"), "## Set up a cluster"))
SELECT_CLUSTER = "export REMUDA_CLUSTER=prod\n"
# How many seconds the cluster may take to reach a state.
SETTLE_TIMEOUT = 180


def procedure(page: str, heading: str) -> str:
    """Return the first block of commands in a section of an operations page."""
    return code_blocks(read_page(f"operations/{page}.md"), heading)[0]


class Deployment:
    """A laptop, a worker host and the replicas' machines, all with the package installed but not yet set up."""

    def __init__(self, cleanup: ExitStack, replicas: int = 3, release: str | None = None) -> None:
        image = image_with_package(release)
        self.laptop = Container("laptop", cleanup, image)
        self.host = Container("host-1", cleanup, image)
        self.replicas = [Container(f"replica-{number + 1}", cleanup, image) for number in range(replicas)]
        self.services = [*((replica, SERVER) for replica in self.replicas), (self.host, AGENT)]

    def set_up(self, commands: str = INSTALLATION) -> None:
        """Run the commands of the installation page, and check the output of its job."""
        assert "hello from pools/ci/workers/host-1" in self.laptop.run(commands, USER)

    def set_up_one_replica(self) -> None:
        """Run the commands of the installation page without the second and third replica."""
        lines = INSTALLATION.replace(" 10.0.0.2 10.0.0.3", "").splitlines()
        self.set_up("\n".join(line for line in lines if not line.startswith(("ssh 10.0.0.2", "ssh 10.0.0.3"))))

    def run(self, script: str) -> str:
        """Run a script on the laptop, check that it succeeds, and return its standard output."""
        return self.laptop.run(SELECT_CLUSTER + script, USER)

    def try_run(self, script: str) -> subprocess.CompletedProcess[str]:
        """Run a script on the laptop, and return its status and output."""
        return self.laptop.try_run(SELECT_CLUSTER + script, USER)

    def query(self, arguments: str) -> dict[str, Any]:
        """Return the JSON output of a `remuda` command."""
        return dict(json.loads(self.run(f"remuda {arguments} --output json")))

    def wait_for(self, script: str) -> None:
        """Repeat a script on the laptop until it succeeds."""
        until(lambda: self.try_run(script).returncode == 0, SETTLE_TIMEOUT, script)

    def wait_until_healthy(self, workers: int = 4) -> None:
        """Wait until the cluster passes its health checks and has this many available workers."""
        self.wait_for("remuda cluster status --check")
        self.wait_for(f"[ $(remuda worker list | grep -c Available) = {workers} ]")

    def job(self, script: str) -> str:
        """Run a job, and return its output."""
        return self.run(f"remuda run --pool ci --wait {SETTLE_TIMEOUT}s -- sh -c '{script}'")

    def invocations(self) -> set[str]:
        """Return an id for each service that changes whenever it restarts."""
        return {container.show(unit, "InvocationID") for container, unit in self.services}

    @contextmanager
    def attached_job(self, name: str, script: str) -> Iterator[subprocess.Popen[str]]:
        """Start a job that prints "began", wait for that line, and yield the `remuda run` process."""
        run = f"remuda run --pool ci --wait {SETTLE_TIMEOUT}s --job {name} -- sh -c '{script}' </dev/null >{name}.out"
        with subprocess.Popen(
            self.laptop.command(SELECT_CLUSTER + run, USER), stderr=subprocess.PIPE, text=True
        ) as job:
            try:
                self.wait_for(f"grep began {name}.out")
                yield job
            finally:
                job.kill()

    @contextmanager
    def long_job(self, name: str) -> Iterator[None]:
        """Check that one job runs throughout the block, and then succeeds with its complete output."""
        with self.attached_job(name, "echo began; until [ -e finish ]; do sleep 1; done; echo ended") as job:
            yield

            # The job may end before the exit status of this command has arrived.
            print(self.try_run(f"remuda exec {name} -- touch finish").stderr)
            _, errors = job.communicate(timeout=SETTLE_TIMEOUT)
            assert job.returncode == 0, errors
            assert self.run(f"cat {name}.out") == "began\nended"

    @contextmanager
    def load(self, name: str) -> Iterator[None]:
        """Run a long job and a series of short ones during the block, and check that all of them succeed."""
        stop = Event()

        def run_short_jobs() -> int:
            count = 0
            while count == 0 or not stop.wait(0.5):
                count += 1
                assert self.job(f"echo {count}") == str(count)
            return count

        with self.long_job(name), ThreadPoolExecutor() as executor:
            short_jobs = executor.submit(run_short_jobs)
            try:
                yield
            finally:
                stop.set()
            print(f"{name}: all {short_jobs.result(TIMEOUT)} short jobs succeeded")
