"""Uses the package after removing the names that Python lacks on Windows. `test_portability.py` runs this program."""

import importlib
import os
import select
import signal
import subprocess
import sys
import time
from pathlib import Path

# These choose an implementation for the real platform when they are imported, so they must see all names.
for module in ("asyncio", "concurrent.futures.thread", "grpc.aio", "pytest", "shutil", "tempfile", "uuid"):
    importlib.import_module(module)

WINDOWS_SIGNALS = {"SIGABRT", "SIGFPE", "SIGILL", "SIGINT", "SIGSEGV", "SIGTERM", "SIG_DFL", "SIG_IGN"}
POSIX_ONLY = {
    os: "fork register_at_fork getuid geteuid getgid getpgrp killpg setsid uname chown mkfifo pread pwrite statvfs "
    "fstatvfs SEEK_DATA SEEK_HOLE O_NONBLOCK O_CLOEXEC O_NOFOLLOW",
    select: "poll epoll POLLIN POLLOUT",
    signal: " ".join(name for name in dir(signal) if name.startswith("SIG") and name not in WINDOWS_SIGNALS),
    time: "clock_gettime CLOCK_BOOTTIME CLOCK_MONOTONIC",
}


def remove_posix_names() -> None:
    for module, names in POSIX_ONLY.items():
        for name in names.split():
            vars(module).pop(name, None)
    sys.modules.update(dict.fromkeys(["fcntl", "grp", "pwd", "resource", "termios"]))


def use_a_worker(directory: Path) -> None:
    import remuda  # noqa: PLC0415

    content = os.urandom(600_000)
    (directory / "data").write_bytes(content)
    with remuda.connect() as client, client.lease(wait=60) as worker:
        with (directory / "data").open("rb") as file:
            assert worker.run(["cat"], stdin=file, capture_output=True).stdout == content
        worker.upload(directory / "data")
        worker.run("mkdir out && mv data out && mkfifo out/pipe", shell=True, check=True)
        try:
            worker.download("out", directory)
        except OSError as exc:
            sys.stdout.write(f"{exc}\n")
        assert (directory / "out/data").read_bytes() == content
        with worker.start("echo started; exec sleep 60", shell=True, stdout=subprocess.PIPE) as process:
            process.stdout.readline()
            process.kill()
            assert process.wait() == -9


if __name__ == "__main__":
    remove_posix_names()
    for module in ("remuda", "remuda.aio", "pytest_remuda"):
        importlib.import_module(module)
    if len(sys.argv) > 1:
        use_a_worker(Path(sys.argv[1]))
