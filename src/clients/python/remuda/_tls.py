"""TLS for replicas, which a CA authenticates, and for agents, whose certificates are pinned by the lease.

gRPC does not report why a connection failed, so this module diagnoses a failure by connecting again with Python's `ssl`.
"""

import asyncio
import base64
import codecs
import hashlib
import os
import re
import ssl
from contextlib import closing, suppress
from pathlib import Path

from grpc import StatusCode

from remuda._proxy import Proxy
from remuda._timeouts import wait_for
from remuda.errors import TLS_FAILED, TLS_ONLY, UNREACHABLE, error, invalid

# The timeouts in seconds for fetching an agent's certificate, and for a diagnosis, which delays trying the next replica.
HANDSHAKE_TIMEOUT = 2.0
DIAGNOSIS_TIMEOUT = 0.5
FULL_PORT = re.compile(r"the client port has reached its connection limit of \d+")
PEM_CERTIFICATE = re.compile(r"-----BEGIN CERTIFICATE-----(.+?)-----END CERTIFICATE-----", re.DOTALL)


def read_text(path: Path) -> str:
    """Read a certificate or token file as UTF-8, or as UTF-16, which PowerShell writes."""
    data = path.read_bytes()
    return data.decode("utf-16" if data.startswith(codecs.BOM_UTF16_LE) else "utf-8", "replace")


class Trust:
    """The trusted CAs in a PEM file, which is reloaded when it changes."""

    def __init__(self, path: str | os.PathLike[str]) -> None:
        """Load the file, and raise an error if it is unusable."""
        self._path = Path(path).expanduser()
        self._file_version: tuple[int, int] | None = None
        self._roots = b""
        try:
            self._read()
        except (OSError, ValueError) as exc:
            if "-----BEGIN " in str(path):
                raise invalid("expected the path of a file, but got a certificate or key") from None
            message = f"cannot use the CA in {self._path}: {exc}"
            raise invalid(message) from None

    @property
    def roots(self) -> bytes:
        """The CAs as PEM. While the file is unusable, these are the last ones that were loaded."""
        with suppress(OSError, ValueError):
            self._read()
        return self._roots

    def _read(self) -> None:
        file_stat = self._path.stat()
        file_version = (file_stat.st_mtime_ns, file_stat.st_size)
        if file_version == self._file_version:
            return
        # Re-encode the certificates, because OpenSSL rejects indented PEM, such as text that was copied from YAML.
        certificates = map(base64.b64decode, PEM_CERTIFICATE.findall(read_text(self._path)))
        roots = "".join(map(ssl.DER_cert_to_PEM_cert, certificates)).encode()
        if not roots:
            message = "it contains no PEM certificate"
            raise ValueError(message)
        _context_trusting(roots)
        self._file_version, self._roots = file_version, roots


class SystemTrust:
    """The operating system's CAs, or those in SSL_CERT_FILE and SSL_CERT_DIR if either variable is set.

    gRPC would otherwise use a list of its own, which lacks the CAs that an administrator has installed.
    """

    def __init__(self) -> None:
        """Read the CAs. They are never reloaded."""
        file, directories = os.environ.get("SSL_CERT_FILE"), os.environ.get("SSL_CERT_DIR")
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        if not file and not directories:
            context.load_default_certs()
            # OpenSSL reads its directory only on demand, and some systems have no bundle besides it.
            directories = None if context.get_ca_certs() else ssl.get_default_verify_paths().capath
        paths = [Path(file)] if file else []
        for directory in filter(None, (directories or "").split(os.pathsep)):
            paths += Path(directory).glob("*")
        for path in paths:
            # One unreadable file must not disable the other CAs.
            with suppress(OSError):
                context.load_verify_locations(path)
        self.roots = "".join(map(ssl.DER_cert_to_PEM_cert, context.get_ca_certs(binary_form=True))).encode()
        if not self.roots:
            advice = (
                "install the package ca-certificates, check SSL_CERT_FILE and SSL_CERT_DIR, or pass the cluster's CA"
            )
            raise invalid(f"this system has no trusted CAs: {advice}")


async def fetch_certificate(peer: str, digest: str) -> bytes:
    """Fetch an agent's certificate as PEM, and check that its SHA-256 is `digest`."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    # The digest authenticates the certificate, so its issuer and names do not matter.
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    try:
        presented = await wait_for(_peer_certificate(peer, context), HANDSHAKE_TIMEOUT)
    except (OSError, asyncio.TimeoutError):
        raise error(UNREACHABLE, f"{peer}: no connection", StatusCode.UNAVAILABLE) from None
    if hashlib.sha256(presented).hexdigest() != digest:
        message = f"{peer}: it presented a different certificate from the one it announced"
        raise error(TLS_FAILED, message, StatusCode.UNAVAILABLE)
    return ssl.DER_cert_to_PEM_cert(presented).encode()


async def diagnose_tls_failure(
    peer: str, roots: bytes | None, *, check_hostname: bool, proxy: Proxy | None = None
) -> str | None:
    """Explain a failed connection if only one side uses TLS or the handshake fails. Otherwise return None.

    Raise `Unavailable` if the proxy opens no tunnel, or if the replica's port is full.
    """
    response = ""
    try:
        if roots:
            context = _context_trusting(roots)
            context.check_hostname = check_hostname
            if not proxy:
                response = await wait_for(_first_response(peer, None, context), DIAGNOSIS_TIMEOUT)
            elif not await wait_for(_offers_http2(peer, context, proxy), DIAGNOSIS_TIMEOUT):
                return "HTTP/2 is not available: if the proxy inspects TLS, exempt this address"
        elif TLS_ONLY in (response := await wait_for(_first_response(peer, proxy), DIAGNOSIS_TIMEOUT)):
            return f"{TLS_ONLY}: pass the cluster's CA as `ca`, or set REMUDA_CACERT"
    except ssl.SSLCertVerificationError as exc:
        return f"its certificate is not accepted: {exc.verify_message}"
    except ssl.SSLError as exc:
        is_plain = exc.reason == "WRONG_VERSION_NUMBER"
        return "it speaks plain text, not TLS" if is_plain else f"the TLS handshake failed: {exc.reason}"
    except (OSError, asyncio.TimeoutError):
        pass

    if full := FULL_PORT.search(response):
        raise error(UNREACHABLE, f"{peer}: {full.group()}", StatusCode.UNAVAILABLE)
    return None


def _context_trusting(roots: bytes) -> ssl.SSLContext:
    context = ssl.create_default_context(cadata=roots.decode("ascii"))
    # Match gRPC, which does not use strict X.509 verification.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context


async def _peer_certificate(peer: str, context: ssl.SSLContext) -> bytes:
    """Connect to `peer`, and return its certificate as DER."""
    host, _, port = peer.rpartition(":")
    _, writer = await asyncio.open_connection(host.strip("[]"), int(port), ssl=context)
    try:
        return writer.get_extra_info("ssl_object").getpeercert(binary_form=True) or b""
    finally:
        writer.transport.abort()


async def _offers_http2(peer: str, context: ssl.SSLContext, proxy: Proxy) -> bool:
    """Perform a TLS handshake with `peer` through a proxy, and return whether it selects HTTP/2."""
    context.set_alpn_protocols(["h2", "http/1.1"])
    host = peer.rpartition(":")[0].strip("[]")
    _, writer = await proxy.open_tunnel(peer)
    try:
        loop = asyncio.get_running_loop()
        secured = await loop.start_tls(writer.transport, asyncio.Protocol(), context, server_hostname=host)
        if secured is None:
            raise ConnectionResetError
        with closing(secured):
            return bool(secured.get_extra_info("ssl_object").selected_alpn_protocol() == "h2")
    finally:
        writer.transport.abort()


async def _first_response(peer: str, proxy: Proxy | None, context: ssl.SSLContext | None = None) -> str:
    """Send an HTTP request to `peer`, and return the start of its response. Only a direct connection uses `context`."""
    host, _, port = peer.rpartition(":")
    opening = proxy.open_tunnel(peer) if proxy else asyncio.open_connection(host.strip("[]"), int(port), ssl=context)
    reader, writer = await opening
    try:
        writer.write(b"GET / HTTP/1.1\r\n\r\n")
        return (await reader.read(1024)).decode("ascii", "replace")
    finally:
        writer.transport.abort()
