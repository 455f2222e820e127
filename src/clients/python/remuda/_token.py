"""The access token of a client, and where it may go: nowhere where others on the way could read it.

A token in a file is read again when the cluster refuses the one that was sent. So an account can be replaced while its clients
run, and no call fails.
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
    """What the calls of a client carry, if anything."""

    def __init__(self, text: str | bytes | None = None, file: str | os.PathLike[str] | None = None) -> None:
        """Take a token, or the file that has it."""
        if isinstance(text, bytes):
            text = text.decode(errors="replace")
        self._file = Path(file).expanduser() if file else None
        self._text = self._read() if self._file else _validate(text, "the token") if text else ""

    def __bool__(self) -> bool:
        """Whether there is one."""
        return bool(self._text)

    @property
    def metadata(self) -> Metadata:
        """What calls carry."""
        return (("authorization", f"Bearer {self._text}"),) if self._text else ()

    def refresh(self, refused: Metadata) -> bool:
        """Whether calls carry another token from now on than this one, which was refused."""
        if self._file and refused == self.metadata:
            with suppress(Error):
                self._text = self._read()
        return refused != self.metadata

    def _read(self) -> str:
        try:
            return _validate(read_text(Path(self._file or "")), str(self._file))
        except OSError as exc:
            # It must not get into a message: that may go to a log.
            if TOKEN_FORMAT.search(str(self._file)):
                raise invalid("expected the path of a token file, but got an access token") from None
            raise invalid(f"{self._file}: {exc}") from None


def _validate(text: str, source: str) -> str:
    # Quotes are part of a variable where `docker run --env-file` sets it.
    text = text.strip().strip("\ufeff\"'")
    if not TOKEN_FORMAT.fullmatch(text):
        message = f"{source} is not an access token: expected remuda_NAME_ and 64 hexadecimal digits"
        raise invalid(message)
    return text


def is_loopback(endpoint: str) -> bool:
    """Whether nobody on the way to an endpoint, `host:port`, can read what is sent there."""
    host = endpoint.rpartition(":")[0].strip("[]")
    with suppress(ValueError):
        return ipaddress.ip_address(host).is_loopback
    return host == "localhost"
