"""The file in which a saved login keeps its cluster's current replicas. The Rust client uses the same format.

The file is only a cache, so one that is missing, damaged or read-only is ignored.
"""

import json
import secrets
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path


@dataclass(frozen=True)
class SavedReplicas:
    """The contents of the file. Endpoints have the form `host:port`, and are sorted."""

    cluster: str
    """The id that the replicas must report before they are used."""
    configured: list[str]
    """The endpoints that the client was configured with. A client with others may be meant for another cluster."""
    replicas: list[str]

    @classmethod
    def read(cls, path: Path) -> "SavedReplicas | None":
        """Read the file. Return None if it is missing or damaged."""
        with suppress(OSError, ValueError):
            match json.loads(path.read_bytes()):
                case {"cluster": str(cluster), "configured": [*configured], "replicas": [*replicas]}:
                    if cluster and all(isinstance(replica, str) for replica in replicas):
                        return cls(cluster, configured, replicas)
        return None

    def update(self, path: Path) -> None:
        """Replace the file atomically if it is outdated. Create none for a client that is configured with all replicas."""
        saved = self.read(path)
        if saved == self or (saved is None and self.replicas == self.configured):
            return

        temporary = path.with_suffix(f".{secrets.token_hex(8)}.tmp")
        with suppress(OSError):
            try:
                temporary.write_text(json.dumps(asdict(self)) + "\n")
                temporary.replace(path)
            finally:
                temporary.unlink(missing_ok=True)
