"""What a call that did not succeed says: a reason, words for people, and whether it may have had an effect.

Replicas and agents name a reason with every error, and programs decide by it or by the class that goes with it. An error
without one was made on the way, by the network or a proxy, and gets a reason of this package.
"""

from collections.abc import Mapping
from typing import Literal

import grpc
from google.protobuf.message import DecodeError
from grpc import StatusCode

from remuda.status_pb2 import BadRequest, ErrorInfo, RetryInfo, Status

Outcome = Literal["absent", "unknown"]
"""`absent`: the call changed nothing and will not. `unknown`: it may have changed something, or may still do so."""

DOMAIN = "remuda"
UNREACHABLE = "UNREACHABLE"
DEADLINE_PASSED = "DEADLINE_PASSED"
TLS_FAILED = "TLS_FAILED"
# What a port says to those who speak plain text to it.
TLS_ONLY = "this port takes TLS only"


class Error(Exception):
    """A call failed. Decide by the class or by `reason`; the message may change between versions."""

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
        """`facts` are the cluster's details of the reason. Without any the cluster has not said this."""
        super().__init__(reason, message, code, outcome)
        self.reason = reason
        self.message = message
        self.code = code
        self.outcome: Outcome = outcome
        self.facts = dict(facts or {})
        self.retry_after = retry_after

    def __str__(self) -> str:
        """Say the message with its reason and the effect of the call."""
        return f"{self.message} ({self.reason}, effect {self.outcome})"

    @property
    def from_cluster(self) -> bool:
        """Whether a replica or an agent said so, and not the network or this package."""
        return bool(self.facts)

    @property
    def is_passing(self) -> bool:
        """Whether another attempt can bring another answer."""
        if self.code in (StatusCode.UNAVAILABLE, StatusCode.DEADLINE_EXCEEDED):
            return True
        transport_codes = (StatusCode.CANCELLED, StatusCode.UNKNOWN, StatusCode.INTERNAL, StatusCode.RESOURCE_EXHAUSTED)
        return self.code in transport_codes and not self.from_cluster

    @property
    def was_too_old(self) -> bool:
        """Whether the request was not executed because this client was wrong about log time, or sent it late."""
        return self.reason == "REQUEST_TOO_OLD" and self.outcome == "absent"


class NoAvailableWorker(Error):
    """No worker was free, or none became free in time."""


class JobKeyFenced(Error):
    """The job's key is blocked, since its jobs left too many workers dirty. An operator must unblock it."""


class LeaseLost(Error):
    """The worker is not ours any more: the lease ended, and another job may have it."""


class Interrupted(Error):
    """The job is gone, for example because its host restarted. Return the worker and run the job again."""


class Unavailable(Error):
    """No replica or agent answered in time, or the cluster has no leader. It was tried again and again."""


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
    """Make an error of the class that goes with its reason."""
    is_passing = code in (StatusCode.UNAVAILABLE, StatusCode.DEADLINE_EXCEEDED)
    error_class = CLASSES.get(reason, Unavailable if is_passing else Error)
    return error_class(reason, message, code, outcome, facts=facts, retry_after=retry_after)


def invalid(message: str) -> Error:
    """Make an error for something that was not sent because it has the wrong form."""
    return Error("INVALID_FIELD", message, StatusCode.INVALID_ARGUMENT)


def from_rpc(failed: grpc.aio.AioRpcError, peer: str) -> Error:
    """Read an error of gRPC."""
    info, retry, bad_request = _parse_details(failed)
    code, message = failed.code(), failed.details() or failed.code().name
    if TLS_ONLY in message:
        return error(TLS_FAILED, f"{peer}: {message}", StatusCode.UNAVAILABLE)
    if info.domain != DOMAIN:
        # Only with these codes has no replica seen the call.
        was_not_executed = code in (StatusCode.UNIMPLEMENTED, StatusCode.UNAUTHENTICATED)
        timed_out = code in (StatusCode.DEADLINE_EXCEEDED, StatusCode.CANCELLED)
        reason = DEADLINE_PASSED if timed_out else UNREACHABLE if code is StatusCode.UNAVAILABLE else "TRANSPORT"
        return error(reason, f"{peer}: {message}", code, "absent" if was_not_executed else "unknown")
    if bad_request.field_violations:
        message = "; ".join(f"{each.field}: {each.description}" for each in bad_request.field_violations)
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
                # A proxy may put anything there.
                break
    info = ErrorInfo.FromString(found.get("ErrorInfo", b""))
    return info, RetryInfo.FromString(found.get("RetryInfo", b"")), BadRequest.FromString(found.get("BadRequest", b""))
