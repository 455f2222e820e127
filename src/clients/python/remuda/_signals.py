"""The signal numbers of workers, which run Linux. macOS numbers some signals differently, and Windows lacks most."""

import signal
from typing import Final

SIGKILL: Final = 9
SIGPIPE: Final = 13
SIGTERM: Final = 15

# The signals that are worth sending to a job and have other numbers on macOS.
_LINUX_NUMBERS: Final = {"SIGUSR1": 10, "SIGUSR2": 12, "SIGCONT": 18, "SIGSTOP": 19, "SIGTSTP": 20}


def worker_number(number: int) -> int:
    """Convert a constant of the `signal` module to its number on a worker. A plain number is returned unchanged."""
    return _LINUX_NUMBERS.get(number.name, number) if isinstance(number, signal.Signals) else number
