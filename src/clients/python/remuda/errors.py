"""The client's exceptions. Each has a reason code, a message, and an outcome that says whether the call took effect.

Replicas and agents include a reason in every error. An error without one comes from the network or a proxy, and this
module assigns it a reason.
"""

import re
from collections.abc import Mapping
from typing import Literal

import grpc
from google.protobuf.message import DecodeError
from grpc import StatusCode

from remuda.status_pb2 import BadRequest, ErrorInfo, RetryInfo, Status

Outcome = Literal["absent", "unknown"]
"""`absent` means that the call had no effect and never will. `unknown` means that it may have had one, or still may."""

DOMAIN = "remuda"
UNREACHABLE = "UNREACHABLE"
DEADLINE_PASSED = "DEADLINE_PASSED"
TLS_FAILED = "TLS_FAILED"
# The message with which a TLS port responds to an unencrypted request.
TLS_ONLY = "this port takes TLS only"
# An access token, invite or bundle. Errors quote file names, and a user may have passed a secret instead of one.
_SECRET = re.compile(r"(remuda_(?:invite|bundle)_v)[A-Za-z0-9+/.]{16,}|(remuda_\S{0,80}?_)[0-9a-fA-F]{16,}")


class Error(Exception):
    """A failed call. Handle it by its class or its `reason`, because the message may change between versions."""

    def __init__(  # noqa: PLR0913
        self,
        reason: str,
        message: str,
        code: StatusCode = StatusCode.UNKNOWN,
        outcome: Outcome = "absent",
        *,
        facts: Mapping[str, str] | None = None,
        retry_after: float | None = None,
    ) -> None:
        """Create an error. `facts` holds the details that a replica or agent sent, and is empty for a local error."""
        message = _SECRET.sub(r"\1\2[redacted]", message)
        super().__init__(reason, message, code, outcome)
        self.reason = reason
        self.message = message
        self.code = code
        self.outcome: Outcome = outcome
        self.facts = dict(facts or {})
        self.retry_after = retry_after

    def __str__(self) -> str:
        """Return the message, followed by the reason and the outcome."""
        return f"{self.message} ({self.reason}, effect {self.outcome})"

    @property
    def from_cluster(self) -> bool:
        """Whether the error came from a replica or an agent, rather than from the network or this package."""
        return bool(self.facts)

    @property
    def is_passing(self) -> bool:
        """Whether the error is transient, so that a retry may succeed."""
        if self.code in (StatusCode.UNAVAILABLE, StatusCode.DEADLINE_EXCEEDED):
            return True
        transport_codes = (StatusCode.CANCELLED, StatusCode.UNKNOWN, StatusCode.INTERNAL, StatusCode.RESOURCE_EXHAUSTED)
        return self.code in transport_codes and not self.from_cluster

    @property
    def was_too_old(self) -> bool:
        """Whether the request was rejected unexecuted as too old, because it was delayed or the client's log time was wrong."""
        return self.reason == "REQUEST_TOO_OLD" and self.outcome == "absent"


class NoAvailableWorker(Error):
    """No worker was free, or none became free in time."""


class JobKeyFenced(Error):
    """The job's key is blocked, because its jobs left too many workers dirty. An operator must unblock it."""


class LeaseLost(Error):
    """The lease has ended, and another job may now have the worker."""


class Interrupted(Error):
    """The job was interrupted, for example because its host restarted. Return the worker and run the job again."""


class Unavailable(Error):
    """No replica or agent responded in time, or the cluster has no leader. The client has already retried the call."""


CLASSES: dict[str, type[Error]] = {
    "NO_AVAILABLE_WORKER": NoAvailableWorker,
    "WAITER_EXPIRED": NoAvailableWorker,
    "QUEUE_FULL": NoAvailableWorker,
    "JOB_KEY_FENCED": JobKeyFenced,
    "LEASE_ENDED": LeaseLost,
    "STALE_LEASE": LeaseLost,
    "WRONG_SECRET": LeaseLost,
    "INTERRUPTED": Interrupted,
}


def error(  # noqa: PLR0913
    reason: str,
    message: str,
    code: StatusCode,
    outcome: Outcome = "absent",
    *,
    facts: Mapping[str, str] | None = None,
    retry_after: float | None = None,
) -> Error:
    """Create an error of the subclass that matches `reason` or `code`."""
    is_passing = code in (StatusCode.UNAVAILABLE, StatusCode.DEADLINE_EXCEEDED)
    error_class = CLASSES.get(reason, Unavailable if is_passing else Error)
    return error_class(reason, message, code, outcome, facts=facts, retry_after=retry_after)


def invalid(message: str) -> Error:
    """Create the error for an invalid argument or setting that the client rejects without sending it."""
    return Error("INVALID_FIELD", message, StatusCode.INVALID_ARGUMENT)


def from_rpc(failed: grpc.aio.AioRpcError, peer: str) -> Error:
    """Convert a gRPC error from `peer` to an `Error`."""
    info, retry, bad_request = _parse_details(failed)
    code, message = failed.code(), failed.details() or failed.code().name
    if TLS_ONLY in message:
        return error(TLS_FAILED, f"{peer}: {message}", StatusCode.UNAVAILABLE)
    if info.domain != DOMAIN:
        # Only these codes show that no replica executed the call.
        was_not_executed = code in (StatusCode.UNIMPLEMENTED, StatusCode.UNAUTHENTICATED)
        timed_out = code in (StatusCode.DEADLINE_EXCEEDED, StatusCode.CANCELLED)
        reason = DEADLINE_PASSED if timed_out else UNREACHABLE if code is StatusCode.UNAVAILABLE else "TRANSPORT"
        return error(reason, f"{peer}: {message}", code, "absent" if was_not_executed else "unknown")
    if bad_request.field_violations:
        message = "; ".join(f"{violation.field}: {violation.description}" for violation in bad_request.field_violations)
    facts = {"outcome": "unknown", **info.metadata}
    delay = retry.retry_delay.ToTimedelta().total_seconds() if retry.HasField("retry_delay") else None
    outcome: Outcome = "absent" if facts["outcome"] == "absent" else "unknown"
    return error(info.reason, message, code, outcome, facts=facts, retry_after=delay)


def _parse_details(exc: grpc.aio.AioRpcError) -> tuple[ErrorInfo, RetryInfo, BadRequest]:
    found: dict[str, bytes] = {}
    for key, value in exc.trailing_metadata() or ():
        if key == "grpc-status-details-bin" and isinstance(value, bytes):
            try:
                found = {any_.type_url.rpartition(".")[2]: any_.value for any_ in Status.FromString(value).details}
            except DecodeError:
                # A proxy may have put something else in this trailer.
                break
    info = ErrorInfo.FromString(found.get("ErrorInfo", b""))
    return info, RetryInfo.FromString(found.get("RetryInfo", b"")), BadRequest.FromString(found.get("BadRequest", b""))
