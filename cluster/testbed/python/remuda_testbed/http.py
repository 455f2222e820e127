"""The common parts of the tests' HTTP servers and proxies."""

import json
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPResponse
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import TypeVar

Server = TypeVar("Server", bound=HTTPServer)


@contextmanager
def serving(server: Server) -> Iterator[Server]:
    """Run a server in a thread until the end of the block."""
    with server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield server
        finally:
            server.shutdown()


class QuietHandler(BaseHTTPRequestHandler):
    """Responds to a request, or forwards it to another server."""

    def read_body(self) -> bytes:
        """Read the request's body."""
        return self.rfile.read(int(self.headers["content-length"] or 0))

    def respond(self, status: int, body: object, headers: dict[str, object] | None = None) -> None:
        """Send bytes as they are, and any other body as JSON."""
        data = body if isinstance(body, bytes) else json.dumps(body).encode()
        self.send_response(status)
        for name, value in {"content-type": "application/json", "content-length": len(data), **(headers or {})}.items():
            self.send_header(name, str(value))
        self.end_headers()
        self.wfile.write(data)

    @contextmanager
    def forward(self, address: str, timeout: float | None = None) -> Iterator[HTTPResponse]:
        """Send the request to `address`, and yield that server's response."""
        with closing(HTTPConnection(address, timeout=timeout)) as upstream:
            upstream.request(self.command, self.path, self.read_body() or None, dict(self.headers))
            yield upstream.getresponse()

    def log_message(self, *_: object) -> None:
        """Log nothing."""
