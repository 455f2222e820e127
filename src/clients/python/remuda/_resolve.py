"""Remembers the addresses of host names, so that new connections can be opened while DNS fails or hangs.

gRPC resolves names itself, but separately for each channel, and a failover usually needs a new channel.
"""

import ipaddress
import math
import socket
import threading
import time

# The seconds that a lookup may take before the last known addresses are used.
LOOKUP_GRACE = 0.1
# The minimum seconds between two lookups of a name, which limits the lookups for a replica that is down.
MIN_LOOKUP_INTERVAL = 0.25


class KnownAddresses:
    """The last known addresses of one `host:port`."""

    def __init__(self, endpoint: str) -> None:
        """Start without addresses. An endpoint with an IP address never gets any."""
        self._host, _, self._port = endpoint.rpartition(":")
        self.is_name = not _is_ip_address(self._host)
        self._started_at = -math.inf
        self._is_in_flight = False
        self._has_failed = False
        self.target: str | None = None
        """The addresses as a gRPC target, or None if the name was never resolved."""

    @property
    def is_lookup_failing(self) -> bool:
        """Whether the last lookup has failed, or the current one is slow."""
        return self._has_failed or (self._is_in_flight and time.monotonic() - self._started_at > LOOKUP_GRACE)

    def refresh(self) -> None:
        """Look the name up in the background, unless that is in flight or was done a moment ago."""
        now = time.monotonic()
        if self.is_name and not self._is_in_flight and now - self._started_at >= MIN_LOOKUP_INTERVAL:
            self._started_at = now
            self._is_in_flight = True
            try:
                # An executor's thread would keep the program from exiting while the lookup hangs.
                threading.Thread(target=self._look_up, name="remuda-lookup", daemon=True).start()
            except RuntimeError:
                # The interpreter is shutting down, and the client may still be returning its workers.
                self._is_in_flight = False

    def _look_up(self) -> None:
        try:
            found = socket.getaddrinfo(self._host, None, type=socket.SOCK_STREAM)
        except (OSError, UnicodeError):
            self._has_failed = True
        else:
            # A target has only one address family, but gRPC connects to mapped addresses over IPv4.
            addresses = {f"::ffff:{it[0]}" if family == socket.AF_INET else str(it[0]) for family, *_, it in found}
            self.target = "ipv6:" + ",".join(f"[{address}]:{self._port}" for address in sorted(addresses))
            self._has_failed = False
        finally:
            self._is_in_flight = False


def _is_ip_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host.strip("[]"))
    except ValueError:
        return False
    return True
