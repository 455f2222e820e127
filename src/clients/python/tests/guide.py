"""Runs the code blocks of a documentation page unchanged, in one shell, as a reader would."""

import os
import re
import signal
import subprocess
from contextlib import suppress
from pathlib import Path

from remuda_testbed import Machine, until


class Guide:
    """A page and the shell that runs its examples. Closing the machine stops the shell and its background jobs."""

    def __init__(self, page: Path, machine: Machine) -> None:
        self.blocks = re.findall(r"^```\w+\n(.*?)^```", page.read_text(), re.DOTALL | re.MULTILINE)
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
