"""The directory, ports and background processes of one test or benchmark."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from functools import cached_property
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from .ports import reserve_block
from .wait import until

# How many seconds a process may take to start or to stop, and a command to finish.
TIMEOUT = 90
PRINTED_LINES = 100
# The directories whose logs are shown if a test fails now.
log_directories: list[Path] = []


def log_tails(directory: Path) -> str:
    """Return the last lines of each log in `directory`, and of each log of a `Dev` cluster in it."""
    paths = sorted([*directory.glob("*.log"), *directory.glob("dev/logs/*.log")])
    tails = {path: path.read_text(errors="replace").splitlines()[-PRINTED_LINES:] for path in paths}
    return "".join("\n  ".join([f"--- {path}", *lines]) + "\n" for path, lines in tails.items() if lines)


class Process(subprocess.Popen[Any]):
    """A background process whose output goes to `log`, unless the options redirect it."""

    def __init__(self, log: Path, *command: str | Path, stop_signal: int = signal.SIGTERM, **options: Any) -> None:
        self.log = log
        self.stop_signal = stop_signal
        with log.open("a") as file:
            super().__init__(command, **{"stdin": subprocess.DEVNULL, "stdout": file, "stderr": file, **options})

    def says(self, text: str, seconds: float = 60) -> "Process":
        """Wait until the log contains `text`. Fail at once if the process exits without printing it."""
        until(lambda: text in self.log.read_text() or self.poll() is not None, seconds, f"{text!r} in {self.log}")
        assert text in self.log.read_text(), f"exited without printing {text!r}:\n{self.log.read_text()}"
        return self

    def stop(self) -> None:
        """Send SIGTERM, and check that the process exits successfully."""
        self.terminate()
        assert self.wait(60) == 0, self.log.read_text()

    def kill(self) -> None:
        """Send SIGKILL, and wait until the process has exited."""
        super().kill()
        self.wait()


class Machine(ExitStack):
    """Runs programs in a temporary directory. Closing it stops them, and prints their logs after an exception."""

    def __init__(self) -> None:
        super().__init__()
        self.executable = Path(os.environ["REMUDA_TEST_EXECUTABLE"]).resolve()
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith("REMUDA_")}
        self.processes: list[Process] = []

        # Jobs may run as other users, who cannot enter pytest's own directories.
        self.directory = Path(self.enter_context(TemporaryDirectory(prefix="remuda-test-", ignore_cleanup_errors=True)))
        self.directory.chmod(0o755)
        log_directories.append(self.directory)
        self.callback(log_directories.remove, self.directory)

    def __exit__(self, *exception: Any) -> None:  # noqa: PYI036
        if exception[0]:
            sys.stderr.write(log_tails(self.directory))
        self.callback(self.stop, self.processes)
        super().__exit__(*exception)

    @cached_property
    def ports(self) -> Iterator[int]:
        """Free ports, which no other test can take while this machine is open."""
        return iter(reserve_block(self))

    def file(self, name: str, text: str) -> Path:
        """Write a file, and return its path."""
        (self.directory / name).write_text(text)
        return self.directory / name

    def spawn(self, name: str, *command: str | Path, **options: Any) -> Process:
        """Start a `Process` that logs to `name`.log."""
        options = {"cwd": self.directory, "env": self.environment, **options}
        self.processes.append(Process(self.directory / f"{name}.log", *command, **options))
        return self.processes[-1]

    def stop(self, processes: list[Process]) -> None:
        """Stop these processes together, since one may wait for another. On timeout, kill them and fail."""
        with ExitStack() as kills:
            for process in reversed(processes):
                kills.callback(process.kill)
                process.send_signal(process.stop_signal)
            for process in processes:
                process.wait(TIMEOUT)

    def try_run(self, *arguments: str | Path, **options: Any) -> subprocess.CompletedProcess[str]:
        """Run `remuda`, and return its status and output."""
        options = {"cwd": self.directory, "env": self.environment, "timeout": TIMEOUT, **options}
        options.setdefault("stdin", subprocess.DEVNULL)
        return subprocess.run([self.executable, *arguments], capture_output=True, text=True, check=False, **options)

    def run(self, *arguments: str | Path, **options: Any) -> str:
        """Run `remuda`, check that it succeeds, and return its standard output."""
        result = self.try_run(*arguments, **options)
        assert result.returncode == 0, result
        return result.stdout
