"""Tests connections through an HTTP proxy, and the errors when the proxy does not cooperate."""

import asyncio
import json
import pickle
import select
import socket
import socketserver
import ssl
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from types import SimpleNamespace

import grpc
import pytest
from fake import Replica

import remuda
from remuda import _outage, _rpc
from remuda._cluster import CallOptions
from remuda._proxy import Proxy
from remuda.v1.cluster_pb2 import GetTimeRequest, GetTimeResponse
from remuda_testbed import Dev, until

# Only the mock proxy can resolve this name, which is in every replica's certificate.
ENDPOINT = "replica.remuda.internal:7400"
ESTABLISHED = b"HTTP/1.0 200 Connection established\r\n\r\n"


@contextmanager
def mock_proxy(target=None, response=ESTABLISHED, *, tls=None, host="127.0.0.1"):
    """Run a proxy that sends `response`, and then joins the client to `target`, terminates `tls`, or hangs."""
    requests = []
    connections = []
    refusals = []

    class Handler(socketserver.StreamRequestHandler):
        def handle(self):
            with suppress(OSError):
                requests.append(list(iter(lambda: self.rfile.readline().decode().strip(), "")))
                if refusals:
                    self.wfile.write(refusals.pop())
                    return
                connections.append(self.request)
                self.wfile.write(response)
                if target:
                    forward(self.request, target)
                elif tls:
                    with tls.wrap_socket(self.request, server_side=True) as secured:
                        secured.recv(1)
                else:
                    self.rfile.read()

    class Server(socketserver.ThreadingTCPServer):
        address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        daemon_threads = True

    def restart():
        """Break all connections, and refuse the next few."""
        refusals.extend([b"HTTP/1.1 407 No\r\n\r\n"] * 4)
        for connection in connections:
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)
        until(lambda: not refusals)

    with Server((host.strip("[]"), 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        address = f"{host}:{server.server_address[1]}"
        url = f"http://ann:hunter2%40%3A%2F@{address}"
        try:
            yield SimpleNamespace(address=address, url=url, requests=requests, restart=restart)
        finally:
            server.shutdown()


def forward(client, target):
    with socket.create_connection(("127.0.0.1", int(target.rpartition(":")[2]))) as server:
        while True:
            for source in select.select([client, server], [], [])[0]:
                if not (data := source.recv(65536)):
                    return
                (server if source is client else client).sendall(data)


def get_time(client):
    with client:
        client.call(GetTimeRequest(), GetTimeResponse)


def failure(proxy, timeout=10.0, endpoint=ENDPOINT, **options):
    """Make a call that must fail, and check that its error names the proxy but not the password."""

    async def call():
        async with remuda.aio.connect(endpoint, proxy=proxy.url, **options) as client:
            await client._cluster.call(GetTimeRequest(), GetTimeResponse, CallOptions(timeout))

    with pytest.raises(remuda.Unavailable, match=f"the proxy {proxy.address}") as raised:
        asyncio.run(call())
    assert "hunter2" not in repr(raised.value)
    return str(raised.value)


@pytest.mark.parametrize(("host", "name"), [("127.0.0.1", "replica.invalid"), ("127.0.0.1", "[::]"), ("[::1]", "[::]")])
def test_proxy_receives_the_unresolved_endpoint_and_decoded_credentials(host, name, monkeypatch):
    if host == "[::1]":
        try:
            socket.create_server(("::1", 0), family=socket.AF_INET6).close()
        except OSError:
            pytest.skip("this machine has no IPv6")
    with Replica() as replica, mock_proxy(replica.endpoint, host=host) as proxy:
        endpoint = replica.endpoint.replace("127.0.0.1", name)
        monkeypatch.setenv("no_proxy", name)
        client = pickle.loads(pickle.dumps(remuda.connect(endpoint, proxy=proxy.url)))
        get_time(client)
    assert proxy.requests[0][0].startswith(f"CONNECT {endpoint} ")
    assert "Proxy-Authorization: Basic YW5uOmh1bnRlcjJAOi8=" in proxy.requests[0]
    assert not client._inner._cluster.channels._addresses


def test_only_the_explicit_setting_selects_a_proxy(monkeypatch):
    with Replica() as replica, mock_proxy(replica.endpoint) as proxy:
        # This address leads to the replica, but does not count as loopback.
        endpoint = replica.endpoint.replace("127.0.0.1", "0.0.0.0")
        for name in ("HTTPS_PROXY", "https_proxy"):
            monkeypatch.setenv(name, f"http://{proxy.address}")
        get_time(remuda.connect(endpoint))
        monkeypatch.setenv("REMUDA_PROXY", f"http://{proxy.address}")
        get_time(remuda.connect(endpoint, proxy="none"))
        assert not proxy.requests
        get_time(remuda.connect(endpoint))
        assert proxy.requests


def test_unencrypted_token_never_reaches_the_proxy():
    token = f"remuda_me_{'07' * 32}"
    with Replica() as replica, mock_proxy(replica.endpoint) as proxy:
        with pytest.raises(remuda.Error, match="TLS"):
            remuda.connect(ENDPOINT, proxy=proxy.url, token=token)
        get_time(remuda.connect(replica.endpoint, proxy=proxy.url, token=token))
    assert not proxy.requests


def test_connections_for_relays_use_the_proxy_and_those_to_agents_do_not():
    async def connect(endpoint, proxy):
        async with remuda.aio.connect(endpoint, proxy=proxy.url) as client:
            channels = client._cluster.channels
            await _rpc.connect(await channels.agent(endpoint), 5)
            assert not proxy.requests
            link = channels.dedicated(endpoint)
            async with link.channel:
                await _rpc.connect(link, 5)
            assert proxy.requests

    with Replica() as replica, mock_proxy(replica.endpoint) as proxy:
        asyncio.run(connect(replica.endpoint.replace("127.0.0.1", "0.0.0.0"), proxy))


@pytest.mark.parametrize("status", [403, 407])
def test_refusal_is_reported_without_waiting(status, capfd):
    began = time.monotonic()
    with mock_proxy(response=b"HTTP/1.1 %d No\r\n\r\n" % status) as proxy:
        assert f"refused the connection ({status}" in failure(proxy)
    assert time.monotonic() - began < 9
    assert not any(secret in text for text in capfd.readouterr() for secret in ("hunter2", "YW5u"))


@pytest.mark.parametrize("response", [b"", ESTABLISHED, b"HTTP/1.1 502 Bad Gateway\r\n\r\n", b"hunter2\n\n"])
def test_hanging_and_failing_proxies_are_named(response):
    with mock_proxy(response=response) as proxy:
        failure(proxy, 0.5)


def test_closed_proxy_is_named():
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{closed.getsockname()[1]}"
        assert "cannot be reached" in failure(SimpleNamespace(address=address, url=f"http://{address}"), 0.5)


def test_proxy_without_basic_authentication_is_not_blamed_on_the_password():
    with mock_proxy(response=b"HTTP/1.1 407 No\r\nProxy-Authenticate: Negotiate\r\n\r\n") as proxy:
        assert "does not offer Basic" in failure(proxy)
    assert all(any(line.startswith("User-Agent: remuda/") for line in request) for request in proxy.requests)


def test_scheme_and_port_are_optional():
    for url, address in [("proxy:3128", "proxy:3128"), ("HTTP://proxy", "proxy:1080"), ("a:b@[::1]/", "[::1]:1080")]:
        assert Proxy.parse(url).address == address


def test_malformed_urls_are_rejected_without_being_quoted():
    addresses = ["", ":1", "proxy:", "proxy:0", "proxy:65536", "proxy:1/path", "::1:1", "a b:1"]
    others = ["socks5://ann:hunter2@proxy:1", "https://ann:hunter2@proxy:1", "http://ann:hunter2"]
    for url in [f"http://ann:hunter2@{address}" for address in addresses] + others:
        with pytest.raises(remuda.Error, match="INVALID_FIELD") as raised:
            remuda.connect(ENDPOINT, proxy=url)
        assert "hunter2" not in repr(raised.value)


def test_plugin_does_not_show_a_malformed_url(pytester, monkeypatch):
    monkeypatch.setenv("REMUDA_PROXY", "http://ann:hunter2@")
    pytester.makepyfile("def test_worker(remuda_worker): pass")
    output = str(pytester.runpytest_subprocess("--tb=long").stdout)
    assert "the proxy's URL must be" in output
    assert "hunter2" not in output


@pytest.mark.usefixtures("executable")
def test_queued_request_survives_a_proxy_that_briefly_refuses():
    def lease():
        with remuda.connect(ENDPOINT, proxy=proxy.url, fixed=True) as client, client.lease(job="second", wait=60):
            pass

    with Dev(workers=1) as dev, mock_proxy(dev.endpoints[0]) as proxy, ThreadPoolExecutor() as threads:
        dev.run("run", "--wait=60s", "--detach", "--job=first", "--", "sleep", "600")
        second = threads.submit(lease)
        until(lambda: "second" in dev.run("jobs"))
        proxy.restart()

        dev.run("stop", "first")
        second.result()


@pytest.mark.usefixtures("executable")
def test_secure_cluster_through_a_proxy(tmp_path, monkeypatch, pytester):
    with Dev("--secure", workers=1) as dev, mock_proxy(dev.endpoints[0]) as proxy:
        ca = dev.data / "certs/ca.pem"
        token = (dev.data / "admin.token").read_text().strip()
        login = tmp_path / "remuda/clusters/prod.json"
        login.parent.mkdir(parents=True)
        login.write_text(
            json.dumps({"endpoints": [ENDPOINT], "ca": ca.read_text(), "token": token, "proxy": proxy.url})
        )
        monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
        with remuda.connect(cluster="prod", fixed=True) as client, client.lease(wait=20) as worker:
            worker.run(["true"], check=True)

        # The variable overrides the saved proxy, also in the pytest plugin.
        login.with_suffix(".replicas").unlink(missing_ok=True)
        with mock_proxy(dev.endpoints[0]) as other:
            monkeypatch.setenv("REMUDA_PROXY", other.url)
            pytester.makepyfile("def test_worker(remuda_worker): pass")
            pytester.runpytest_subprocess("--remuda-cluster=prod").assert_outcomes(passed=1)
            assert other.requests

        # The certificate is valid for the proxy's address, which must not count.
        assert "its certificate is not accepted" in failure(proxy, endpoint="other.invalid:7400", ca=ca)
        assert "this port takes TLS only" in failure(proxy)

        key = next(path for path in ca.parent.glob("*.key") if path.stem != "ca")
        without_http2 = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        without_http2.load_cert_chain(key.with_suffix(".pem"), key)
        with mock_proxy(tls=without_http2) as inspector:
            assert "HTTP/2 is not available" in failure(inspector, ca=ca)


@pytest.mark.parametrize(("proxy_refusal", "keeps_trying"), [(None, True), ("the proxy refused", False)])
def test_refusal_does_not_count_as_an_outage_of_the_cluster(proxy_refusal, keeps_trying, monkeypatch):
    clock = SimpleNamespace(now=0)
    monkeypatch.setattr(_outage, "time", SimpleNamespace(monotonic=lambda: clock.now))
    outage = _outage.Outage(20)
    outage.proxy_refusal = proxy_refusal

    clock.now = 21
    outage.observe_cluster_outage()

    error = remuda.Unavailable("UNREACHABLE", "no route", grpc.StatusCode.UNAVAILABLE)
    assert outage.should_retry(error, has_responded=True) is keeps_trying
