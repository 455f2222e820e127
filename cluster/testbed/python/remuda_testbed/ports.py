"""Reserves a block of ports below the ephemeral range, with the same lock files as `remuda dev` and `ports.rs`."""

import fcntl
import os
import random
import socket
from contextlib import ExitStack, suppress
from pathlib import Path

BLOCK_SIZE = 200
BASE_PORTS = range(10_000, 32_768 - BLOCK_SIZE, BLOCK_SIZE)


def reserve_block(cleanup: ExitStack) -> range:
    """Reserve a random free block until `cleanup` is closed."""
    for base in random.sample(BASE_PORTS, len(BASE_PORTS)):
        lock = Path(os.environ.get("TMPDIR", "/tmp"), f"remuda-ports-{base}.lock")
        # An error means that another process has the lock or one of the ports.
        with suppress(OSError), ExitStack() as attempt:
            file = attempt.enter_context(lock.open("a"))
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            # The previous holder may have removed the file after we opened it but before we locked it.
            if lock.stat().st_ino != os.fstat(file.fileno()).st_ino:
                continue
            attempt.callback(lock.unlink)

            block = range(base, base + BLOCK_SIZE)
            for port in block:
                socket.create_server(("127.0.0.1", port)).close()
            cleanup.push(attempt.pop_all())
            return block
    raise RuntimeError("no free block of ports was found")
