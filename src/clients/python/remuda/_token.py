"""Loads and validates a client's access token.

A token file is read again when the cluster rejects the token, so tokens can be rotated without failing the calls of
running clients.
"""

import ipaddress
import os
import re
from contextlib import suppress
from pathlib import Path

from remuda._tls import read_text
from remuda.errors import Error, invalid

TOKEN_FORMAT = re.compile(r"remuda_[a-z0-9/._-]+_[0-9a-fA-F]{64}")

Metadata = tuple[tuple[str, str], ...]


class Token:
    """A client's access token, which may be empty."""

    def __init__(self, text: str | bytes | None = None, file: str | os.PathLike[str] | None = None) -> None:
        """Use the token in `file` if one is given, or else `text`."""
        if isinstance(text, bytes):
            text = text.decode(errors="replace")
        self._file = Path(file).expanduser() if file else None
        self._text = self._read() if self._file else _validate(text, "the token") if text else ""

    def __bool__(self) -> bool:
        """Return whether the client has a token."""
        return bool(self._text)

    @property
    def metadata(self) -> Metadata:
        """The gRPC metadata that authenticates a call."""
        return (("authorization", f"Bearer {self._text}"),) if self._text else ()

    def refresh(self, refused: Metadata) -> bool:
        """Reload the file after the metadata `refused` was rejected. Return whether there is now a different token to try."""
        if self._file and refused == self.metadata:
            with suppress(Error):
                self._text = self._read()
        return refused != self.metadata

    def _read(self) -> str:
        try:
            return _validate(read_text(Path(self._file or "")), str(self._file))
        except OSError as exc:
            # If the path is really a token, keep it out of the message, which may be logged.
            if TOKEN_FORMAT.search(str(self._file)):
                raise invalid("expected the path of a token file, but got an access token") from None
            raise invalid(f"{self._file}: {exc}") from None


def _validate(text: str, source: str) -> str:
    # Strip a byte order mark, and the quotes that `docker run --env-file` leaves in values.
    text = text.strip().strip("\ufeff\"'")
    if not TOKEN_FORMAT.fullmatch(text):
        message = f"{source} is not an access token: expected remuda_NAME_ and 64 hexadecimal digits"
        raise invalid(message)
    return text


def is_loopback(endpoint: str) -> bool:
    """Return whether `endpoint`, given as `host:port`, is a loopback address."""
    host = endpoint.rpartition(":")[0].strip("[]")
    with suppress(ValueError):
        return ipaddress.ip_address(host).is_loopback
    return host == "localhost"
