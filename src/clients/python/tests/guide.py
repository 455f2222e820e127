"""Runs the code blocks of a documentation page unchanged, in one shell, as a reader would."""

import os
import re
import shutil
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

import remuda
from remuda.v1.worker_pb2 import Worker
from remuda_testbed import Dev, Machine, until

ROOT = Path(__file__).parents[4]
GRPCURL = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "remuda/tools/grpcurl/bin"


def require(*programs: str) -> None:
    """Skip the test if one of the programs is missing, or fail it in CI."""
    if missing := [program for program in programs if not shutil.which(program)]:
        assert not os.environ.get("CI"), f"{missing} are missing"
        pytest.skip(f"{missing} are missing: run `.ci/deps integration`")


class Guide:
    """A page and the shell that runs its examples. Closing the machine stops the shell and its background jobs."""

    def __init__(self, page: Path, machine: Machine) -> None:
        self.turn_to(page)
        self._machine = machine
        self._shell = machine.spawn("shell", "bash", stdin=subprocess.PIPE, text=True, start_new_session=True)
        machine.callback(self._close)
        self.shell("set -e -o pipefail")
        # Let background jobs clean up after themselves, even paused ones. The shell has its own process group.
        self.shell("""trap 'trap "" TERM; kill -TERM -$$; kill -CONT -$$; wait' EXIT""")

    def _close(self) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self._shell.pid, signal.SIGKILL)
        with suppress(BrokenPipeError):
            self._shell.stdin.close()

    def turn_to(self, page: Path) -> None:
        """Continue with another page in the same shell."""
        self.blocks = re.findall(r"^```\w+\n(.*?)^```", page.read_text(), re.DOTALL | re.MULTILINE)

    def block(self, text: str) -> str:
        """Return the only block that contains `text`."""
        (block,) = (block for block in self.blocks if text in block)
        return block

    def save(self, name: str) -> None:
        """Write the file that a block names in its first line."""
        self._machine.file(name, self.block(f"# {name}\n"))

    def run(self, text: str) -> str:
        """Run the block that contains `text`, and return its standard output."""
        return self.shell(self.block(text))

    def shell(self, script: str) -> str:
        """Run a script in the shell, check that it succeeds, and return its standard output."""
        output = self._machine.directory / "output"
        output.unlink(missing_ok=True)
        print(f"{{\n{script}\n}} </dev/null >running; mv running output", file=self._shell.stdin, flush=True)

        until(lambda: output.exists() or self._shell.poll() is not None, 180, "the example to finish")
        assert output.exists(), self._shell.log.read_text()
        return output.read_text()


class GuideCluster(Dev):
    """The cluster of the scheduler guide, with the reader's shell and a client for the admin and the scheduler."""

    def set_up(self, page):
        """Run the guide's set-up, and continue with the examples of this page."""
        self.environment["PATH"] = f"{GRPCURL}:{Path(sys.executable).parent}:{self.environment['PATH']}"
        self.guide = Guide(ROOT / "docs/guides/own-scheduler.md", self)
        self.guide.run("export REMUDA_ENDPOINTS")
        # Only the ports differ from the reader's cluster.
        self.guide.shell(f"REMUDA_ENDPOINTS={','.join(self.endpoints)}")
        self.guide.run("account create scheduler")
        self.guide.turn_to(ROOT / "docs/guides" / page)

        self.admin = self.connect("dev/admin.token")
        self.scheduler = self.connect("scheduler.token")

    def connect(self, token):
        client = remuda.connect(self.endpoints, ca=self.data / "certs/ca.pem", token_file=self.directory / token)
        return self.enter_context(client)

    def worker(self, name):
        return next((worker for worker in self.admin.workers() if worker.name == name), Worker())

    def wait_for(self, name, state):
        until(lambda: self.worker(name).state == state, 90, f"{name} to be in {Worker.State.Name(state)}")

    def crash_leader(self):
        until(lambda: len(self.children("replica")) == 3, what="the last leader's restart")
        until(lambda: self.kill("replica", self.leader()), what="a running leader")
