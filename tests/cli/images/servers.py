"""The servers that surround the test registries. They keep their files in the current directory.

* Port 5003 is a proxy for the registry on port 5000. It logs each request in `requests`, and injects the fault that the file
  `fault` names.
* Port 5004, with TLS, issues the tokens for the registry on port 5001, and serves the blobs to which that one redirects. Only
  the user `ann` may pull the repositories under `private/`.
"""

import base64
import http.client
import json
import ssl
import subprocess
import threading
import time
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

ANN = "Basic " + base64.b64encode(b"ann:ann-secret-1").decode()
FAULT = Path("fault")
# Transfer faults only affect blobs of at least this size, so that an image's configuration gets through.
LARGE_BLOB_BYTES = 100_000


def current_fault() -> str:
    """Return the name of the fault to inject, or an empty string."""
    with suppress(FileNotFoundError):
        return FAULT.read_text().strip()
    return ""


class Handler(BaseHTTPRequestHandler):
    """The common part of both servers."""

    def log_message(self, *_: object) -> None:
        """Log a request with the headers that the tests check."""
        headers = [f"{name}={self.headers[name]}" for name in ("Range", "Authorization") if self.headers[name]]
        with Path("requests").open("a") as log:
            print(self.command, self.path, *headers, file=log)

    def respond(self, status: int, body: bytes) -> None:
        """Send a complete response."""
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)


class Proxy(Handler):
    """Forwards requests to the open registry."""

    def do_GET(self) -> None:
        """Forward a request, unless a fault replaces its response."""
        fault = current_fault()
        while current_fault() == "silent":
            time.sleep(0.05)
        if fault.isdigit():
            self.respond(int(fault), b"the-secret-of-an-internal-service")
        elif (fault == "no-blobs" and "/blobs/" in self.path) or (fault == "no-get" and self.command == "GET"):
            self.respond(503, b"")
        elif fault == "no-head" and self.command == "HEAD":
            self.respond(401, b"")
        elif fault == "endless" and "/manifests/" in self.path:
            self.send_response(200)
            self.end_headers()
            with suppress(OSError):
                while self.command == "GET":
                    self.wfile.write(b" " * (1 << 20))
        else:
            self.forward(fault)

    def do_HEAD(self) -> None:
        """Forward a request for headers."""
        self.do_GET()

    def forward(self, fault: str) -> None:
        """Forward a request. `cut` breaks a large blob once, `cut-ranges` also ignores ranges, and `stall` pauses it."""
        wanted = {"Accept": ", ".join(self.headers.get_all("Accept", []))}
        if self.headers["Range"] and fault != "ignore-ranges":
            wanted["Range"] = self.headers["Range"]
        registry = http.client.HTTPConnection("localhost", 5000)
        registry.request(self.command, self.path, headers=wanted)
        response = registry.getresponse()
        body = response.read()
        self.send_response(response.status)
        for name, value in response.getheaders():
            self.send_header(name, value)
        self.end_headers()
        half = len(body) // 2 if len(body) >= LARGE_BLOB_BYTES else 0
        with suppress(OSError):
            self.wfile.write(body[:half])
            if half and fault.startswith("cut"):
                FAULT.write_text("ignore-ranges" if fault == "cut-ranges" else "")
                return
            if half and fault == "stall":
                # Later requests are served, while this one waits until the test removes the file.
                stalled = FAULT.rename("stalled")
                while stalled.exists():
                    time.sleep(0.05)
            self.wfile.write(body[half:])


def encode(data: bytes) -> bytes:
    """Encode one part of a JSON Web Token."""
    return base64.urlsafe_b64encode(data).rstrip(b"=")


class TokensAndBlobs(Handler):
    """Plays the authorization service and the content delivery network of a hosted registry."""

    def do_GET(self) -> None:
        """Issue a token, or serve a file from the registry's storage."""
        url = urlsplit(self.path)
        login = self.headers["Authorization"]
        if url.path != "/token":
            # Like a cloud's object storage, this refuses requests that carry the registry's token.
            self.respond(400 if login else 200, b"" if login else Path(f"storage{url.path}").read_bytes())
        elif login not in (None, ANN):
            self.respond(401, b"")
        else:
            names = [scope.split(":")[1] for scope in parse_qs(url.query).get("scope", [])]
            names = [name for name in names if login or not name.startswith("private/")]
            self.respond(200, json.dumps({"token": self.sign(names)}).encode())

    def do_HEAD(self) -> None:
        """Serve the headers of a file."""
        self.do_GET()

    def sign(self, repositories: list[str]) -> str:
        """Return a token that allows pulling these repositories."""
        certificate = base64.b64encode(ssl.PEM_cert_to_DER_cert(Path("token.pem").read_text())).decode()
        now = int(time.time())
        access = [{"type": "repository", "name": name, "actions": ["pull"]} for name in repositories]
        claims = {"iss": "test", "aud": "test", "sub": "", "nbf": now - 60, "exp": now + 300, "access": access}
        parts = [{"typ": "JWT", "alg": "RS256", "x5c": [certificate]}, claims]
        signed = b".".join(encode(json.dumps(part).encode()) for part in parts)
        signature = subprocess.check_output(["openssl", "dgst", "-sha256", "-sign", "token.key"], input=signed)
        return (signed + b"." + encode(signature)).decode()


def main() -> None:
    """Serve until the process is killed."""
    secure = ThreadingHTTPServer(("127.0.0.1", 5004), TokensAndBlobs)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain("server.pem", "server.key")
    secure.socket = context.wrap_socket(secure.socket, server_side=True)
    threading.Thread(target=secure.serve_forever, daemon=True).start()
    ThreadingHTTPServer(("127.0.0.1", 5003), Proxy).serve_forever()


if __name__ == "__main__":
    main()
