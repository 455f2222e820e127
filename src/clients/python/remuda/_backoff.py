"""The pauses between rounds of attempts at all replicas.

A crashed leader has a successor within tens of milliseconds, so the first pauses are very short. They grow by half each round,
which limits a call to about a dozen rounds in the first second of an outage and a few per second after that.
"""

import random

from remuda.errors import Error

# The delays between retries, in seconds. A leader whose host has vanished is replaced within about a second, so longer
# delays would only slow the failover down.
INITIAL_DELAY = 0.005
MAX_DELAY = 0.5
# The reasons that replicas give while the leader changes.
ELECTION_REASONS = (
    "LOG_BEHIND",
    "NOT_ACCEPTED",
    "NO_LEADER",
    "NO_QUORUM",
    "OUTCOME_UNKNOWN",
    "SHUTTING_DOWN",
    "UNATTENDED",
)


class Backoff:
    """The pauses of one call."""

    def __init__(self) -> None:
        """Start with the shortest pause."""
        self._bound = INITIAL_DELAY

    def pause(self, error: Error | None = None) -> float:
        """Return the seconds to wait after a round in which a replica responded with `error`.

        A delay that the replica suggests is only an upper limit during an election. Otherwise the replica is overloaded, and
        the delay applies from the first round.
        """
        limit = self._bound
        if error is not None and error.retry_after is not None:
            limit = min(error.retry_after, self._bound if error.reason in ELECTION_REASONS else MAX_DELAY)
        self._bound = min(self._bound * 1.5, MAX_DELAY)
        return limit * random.uniform(0.5, 1)
