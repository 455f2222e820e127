"""The HTTP proxy through which a client reaches replicas on other machines. No message or `repr` shows its credentials."""

import asyncio
import base64
import re
from dataclasses import dataclass, field
from http import HTTPStatus
from urllib.parse import unquote_to_bytes

from grpc import StatusCode

from remuda._release import VERSION
from remuda.errors import TLS_FAILED, UNREACHABLE, Error, Unavailable, invalid

URL = re.compile(
    r"(?:(?i:http)://|(?!.*://))(?:(?P<credentials>.*)@)?(?P<host>[\w.-]+|\[[0-9a-fA-F:.]+\])(?::(?P<port>\d{1,5}))?/*",
    re.ASCII,
)
# The port of a proxy whose URL does not name one, as in curl.
DEFAULT_PORT = 1080
USER_AGENT = f"User-Agent:remuda/{VERSION}"
MAX_PORT = 65535
STATUS_LINE = re.compile(rb"HTTP/1\.\d (\d{3})\s")
ACCESS_ADVICE = "check your credentials, and that it allows CONNECT to this host and port"
SCHEME_ADVICE = "it does not offer Basic authentication, which is the only kind that Remuda supports"
# The statuses that a retry would not change, with advice for each.
REFUSALS = {401: ACCESS_ADVICE, 403: ACCESS_ADVICE, 407: "check the user and password in its URL"}
# The timeout for connecting, which includes the proxy's name lookup and its own connection to the replica.
CONNECT_TIMEOUT_MS = 7_000


class ProxyRefused(Unavailable):
    """The proxy does not accept the credentials or the destination."""


def is_misconfiguration(exc: Error) -> bool:
    """Return whether the client could not connect because of its TLS or proxy settings, so waiting does not help."""
    return exc.reason == TLS_FAILED or isinstance(exc, ProxyRefused)


@dataclass(frozen=True)
class Proxy:
    """A proxy's `host:port`, and the header line with its credentials, if it needs any."""

    address: str
    authorization: str = field(default="", repr=False)

    @classmethod
    def parse(cls, url: str) -> "Proxy | None":
        """Parse a proxy's URL. Return None if it is empty or `none`."""
        # pytest would print this function's arguments in a traceback.
        __tracebackhide__ = True
        if url in ("", "none"):
            return None
        parts = URL.fullmatch(url)
        port = int(parts["port"] or DEFAULT_PORT) if parts else 0
        if not parts or not 0 < port <= MAX_PORT:
            # The URL is not quoted, because any part of it could be the password.
            forms = "http://HOST:PORT or http://USER:PASSWORD@HOST:PORT"
            message = f"the proxy's URL must be {forms}; https and SOCKS are not supported"
            raise invalid(message)

        address = f"{parts['host']}:{port}"
        if not parts["credentials"]:
            return cls(address)
        user, _, password = parts["credentials"].partition(":")
        encoded = base64.b64encode(unquote_to_bytes(f"{user}:{password}")).decode()
        return cls(address, f"Proxy-Authorization:Basic {encoded}")

    def channel_options(self, peer: str) -> dict[str, object]:
        """Return the options with which a gRPC channel to the proxy's address tunnels to `peer`."""
        return {
            "grpc.http_connect_server": peer,
            "grpc.http_connect_headers": "\n".join(filter(None, [USER_AGENT, self.authorization])),
            "grpc.default_authority": peer,
            "grpc.min_reconnect_backoff_ms": CONNECT_TIMEOUT_MS,
        }

    async def open_tunnel(self, peer: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Connect to `peer` without gRPC, to diagnose a failure. Raise `Unavailable` if the proxy opens no tunnel."""
        host, _, port = self.address.rpartition(":")
        try:
            reader, writer = await asyncio.open_connection(host.strip("[]"), int(port))
        except (OSError, UnicodeError) as exc:
            raise self._error(peer, f"cannot be reached: {exc}") from None

        try:
            lines = [f"CONNECT {peer} HTTP/1.1", f"Host: {peer}"]
            lines += [header.replace(":", ": ") for header in (USER_AGENT, self.authorization)]
            writer.write("\r\n".join(filter(None, lines)).encode() + b"\r\n\r\n")
            await self._check_response(reader, peer)
        except BaseException:
            writer.transport.abort()
            raise
        return reader, writer

    async def _check_response(self, reader: asyncio.StreamReader, peer: str) -> None:
        challenges = []
        try:
            status_line = STATUS_LINE.match(await reader.readline())
            while status_line and (header := (await reader.readline()).strip().lower()):
                if header.startswith(b"proxy-authenticate:"):
                    challenges.append(header)
        except (OSError, ValueError):
            status_line = None
        if not status_line:
            raise self._error(peer, "sent no valid response")

        status = int(status_line[1])
        if status in REFUSALS:
            lacks_basic = challenges and not any(re.search(rb"[:,]\s*basic\b", header) for header in challenges)
            advice = SCHEME_ADVICE if lacks_basic else REFUSALS[status]
            problem = f"refused the connection ({status} {HTTPStatus(status).phrase}): {advice}"
            raise self._error(peer, problem, ProxyRefused)
        if status < HTTPStatus.OK:
            raise self._error(peer, f"sent an interim response ({status}), which Python's gRPC library cannot handle")
        if not HTTPStatus.OK <= status < HTTPStatus.MULTIPLE_CHOICES:
            raise self._error(peer, f"did not connect to the server ({status})")

    def _error(self, peer: str, problem: str, error_class: type[Unavailable] = Unavailable) -> Unavailable:
        return error_class(UNREACHABLE, f"{peer}: the proxy {self.address} {problem}", StatusCode.UNAVAILABLE)
