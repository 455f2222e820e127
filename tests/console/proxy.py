"""A proxy between the browser and the replicas, which simulates nginx, a load balancer or an ingress."""

import itertools
import threading
import time
from contextlib import suppress
from http.server import ThreadingHTTPServer
from urllib.parse import urlsplit

from remuda_testbed.http import QuietHandler

# A login page on another origin, which the browser cannot reach.
LOGIN = "http://login.invalid/"
# Headers that apply to one connection and are not forwarded.
OWN = {"connection", "keep-alive", "transfer-encoding", "content-length"}


class Proxy(ThreadingHTTPServer):
    """Forwards requests to the `consoles` in turn, removing the prefix `path` from each URL.

    * `host` controls how the Host header is rewritten. For example, nginx's `$host` drops the port.
    * `holds` buffers each response until it is complete.
    * `slow` pauses API responses midway for this many seconds.
    * `lacks` makes URLs with this suffix return 404.
    * `closed` redirects users to an external login page.
    * Changing `network` makes existing connections go silent without closing them.
    """

    def __init__(self, consoles, path="/", host=str, *, holds=False, slow=0):
        self.closed, self.lacks, self.network = threading.Event(), None, 0
        proxy = self
        behind = itertools.cycle([urlsplit(console).netloc for console in consoles])

        class Handler(QuietHandler):
            def pass_on(self):
                if not self.path.startswith(path) or (proxy.lacks and self.path.endswith(proxy.lacks)):
                    self.send_error(404)
                    return
                if proxy.closed.is_set():
                    self.send_response_only(302)
                    self.send_header("Location", LOGIN)
                    self.end_headers()
                    return

                self.path = "/" + self.path.removeprefix(path)
                self.headers.replace_header("Host", host(self.headers["host"]))
                del self.headers["connection"]
                network = proxy.network
                # Either side may disconnect at any time.
                with suppress(OSError), self.forward(next(behind)) as response:
                    self.send_response_only(response.status)
                    for name, text in response.getheaders():
                        if name.lower() not in OWN:
                            self.send_header(name, text)
                    self.end_headers()
                    while piece := response.read() if holds else response.read1(1 << 16):
                        if network != proxy.network:
                            continue
                        self.wfile.write(piece[:1])
                        time.sleep(slow if "/api/remuda" in self.path else 0)
                        self.wfile.write(piece[1:])

            do_GET = do_POST = pass_on  # noqa: N815 (the base class requires these names)

        super().__init__(("127.0.0.1", 0), Handler)
        self.address = f"http://127.0.0.1:{self.server_port}{path}console/"
