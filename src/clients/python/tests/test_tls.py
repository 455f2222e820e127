"""Tests TLS against a real cluster that requires it."""

import asyncio
import resource
import socket
from pathlib import Path

import pytest

import remuda
from remuda._endpoints import Endpoints
from remuda._tls import diagnose_tls_failure
from remuda_testbed import Dev


@pytest.mark.usefixtures("executable")
def test_tls_cluster_requires_a_trusted_ca(tmp_path, monkeypatch):
    with Dev("--secure", workers=1) as dev:
        dev.run("cert", "ca", "--dir", tmp_path / "certs")
        use_cluster_ca(dev.endpoints, dev.data, tmp_path)
        use_system_cas([f"https://{endpoint}" for endpoint in dev.endpoints], dev.data, tmp_path, monkeypatch)


def use_cluster_ca(endpoints, cluster, directory):
    ca, token = cluster / "certs/ca.pem", cluster / "admin.token"
    with remuda.connect(endpoints, ca=ca, token_file=token) as client:
        # The client authenticates the agent by the certificate digest in the lease.
        with client.lease(wait=20) as worker:
            assert worker.run(["echo", "hello"], capture_output=True, text=True).stdout == "hello\n"
        assert client.workers()
    with remuda.connect(endpoints) as client, pytest.raises(remuda.Unavailable, match="this port takes TLS only"):
        client.workers()
    with remuda.connect(endpoints, ca=ca) as client, pytest.raises(remuda.Error, match="TOKEN_NEEDED"):
        client.workers()
    indented = "".join(f"    {line}\r\n" for line in ca.read_text().splitlines())
    (directory / "saved.pem").write_bytes(indented.encode("utf-16"))
    with remuda.connect(endpoints, ca=directory / "saved.pem", token_file=token) as client:
        assert client.workers()
    with pytest.raises(remuda.Error, match=r"^expected the path of a file, but got a certificate"):
        remuda.connect(endpoints, ca=ca.read_text())
    other = directory / "certs"
    with remuda.connect(endpoints, ca=other / "ca.pem") as client, pytest.raises(remuda.Unavailable) as raised:
        client.workers()
    assert raised.value.reason == "TLS_FAILED"
    assert "its certificate is not accepted" in str(raised.value)


def use_system_cas(endpoints: list[str], cluster: Path, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def list_workers(variable: str, path: Path) -> list[object]:
        with monkeypatch.context() as patch:
            patch.delenv("SSL_CERT_FILE", raising=False)
            patch.delenv("SSL_CERT_DIR", raising=False)
            patch.setenv(variable, str(path))
            with remuda.connect(endpoints, token_file=cluster / "admin.token") as client:
                return client.workers()

    assert list_workers("SSL_CERT_FILE", cluster / "certs/ca.pem")
    # The directory also contains keys, which are skipped.
    assert list_workers("SSL_CERT_DIR", cluster / "certs")
    with pytest.raises(remuda.Unavailable, match="its certificate is not accepted"):
        list_workers("SSL_CERT_FILE", directory / "certs/ca.pem")
    with pytest.raises(remuda.Error, match="this system has no trusted CAs"):
        list_workers("SSL_CERT_FILE", directory / "missing.pem")


def test_unusable_ca_file_is_rejected(tmp_path):
    for path in (tmp_path / "missing.pem", Path(__file__)):
        with pytest.raises(remuda.Error, match="INVALID_FIELD"):
            remuda.connect("a:1", ca=path)


def test_https_endpoints_are_accepted_with_a_ca():
    assert Endpoints(["https://a:1", "b:1", "c"], secure=True).all == ["a:1", "b:1", "c:80"]
    assert Endpoints(["https://a", "https://[::1]/"], secure=True).all == ["[::1]:443", "a:443"]


@pytest.mark.usefixtures("executable")
def test_diagnosis_names_the_limit_of_a_full_port():
    with Dev(workers=1) as dev:
        # A quarter of so few files is left for connections.
        resource.prlimit(dev.children("replica")[0]["pid"], resource.RLIMIT_NOFILE, (400, 400))
        peer = dev.endpoints[0].removeprefix("http://")
        host, _, port = peer.rpartition(":")
        for _ in range(100):
            dev.enter_context(socket.create_connection((host, int(port)))).sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")

        with pytest.raises(remuda.Unavailable, match="connection limit of 100"):
            asyncio.run(diagnose_tls_failure(peer, None, check_hostname=True))
