"""A proxy between the browser and the replicas, as people put one there: nginx, a load balancer, an ingress."""

import itertools
import threading
import time
from contextlib import suppress
from http.server import ThreadingHTTPServer
from urllib.parse import urlsplit

from remuda_testbed.http import QuietHandler

# Of another place, which the browser does not reach here.
LOGIN = "http://login.invalid/"
# What is about one connection, and not for those behind the proxy.
OWN = {"connection", "keep-alive", "transfer-encoding", "content-length"}


class Proxy(ThreadingHTTPServer):
    """Sends each request to the next of the `consoles`, without `path`, which the browser's addresses begin with.

    `host` says what becomes of the header; nginx's `$host` has no port. With `holds` nothing is passed on before an answer has
    ended; with `slow` those to calls take so many seconds in their midst. Addresses that end with `lacks` are not found. Once
    `closed`, the proxy wants people to sign in at another place. Nothing more comes by connections of an earlier `network`, and
    nobody is told that they are gone.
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

            do_GET = do_POST = pass_on  # noqa: N815 (the names that the class looks for)

        super().__init__(("127.0.0.1", 0), Handler)
        self.address = f"http://127.0.0.1:{self.server_port}{path}console/"
