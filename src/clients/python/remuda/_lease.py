"""Holds a lease: its proof of ownership, its background renewal and its return.

The client generates the lease's secret, and sends only its hash with the acquire. A lease counts as lost only when the
cluster says so or keeps refusing the access token, and never because the cluster is unreachable. An empty cluster that has
taken the place of the lease's own counts as an outage too, because a restore will bring the lease back.
"""

import asyncio
import logging
import os
import weakref
from dataclasses import replace

from remuda import _fork
from remuda._cluster import CallOptions, Cluster
from remuda._requests import boot_time
from remuda.agent.v1.execution_pb2 import LeaseProof
from remuda.errors import Error, Interrupted, LeaseLost
from remuda.v1 import lease_pb2
from remuda.v1.worker_pb2 import Lease as GrantedLease

log = logging.getLogger("remuda")

# The timeout in seconds for a whole renewal, and the minimum for one attempt, which must allow for a commit.
RENEWAL_TIMEOUT = 5.0
MIN_ATTEMPT_TIMEOUT = 0.3
# The seconds until the next renewal after one has failed, and after one has reported that the job was interrupted.
RETRY_DELAY = 0.2
INTERRUPTED_RENEWAL_INTERVAL = 5.0
# The longest sleep in seconds between checks of the clock. Timers stop while the machine is suspended, but leases still
# expire.
CLOCK_CHECK_INTERVAL = 2.0
# Returns are retried for longer than other calls, because the worker is otherwise unavailable until its lease expires.
RETURN_OPTIONS = CallOptions(30.0, 5.0)
# A replica catches up with its leader before it refuses a token, so these never mean that it is merely behind.
TOKEN_REFUSED_REASONS = ("TOKEN_UNKNOWN", "TOKEN_EXPIRED")
# The secret of a current lease needs no token or role, so these mean that the cluster no longer knows the lease.
SECRET_REFUSED_REASONS = ("TOKEN_NEEDED", "ROLE_MISSING")
LEASE_LOST_REASONS = ("STALE_LEASE", "LEASE_ENDED", "WRONG_SECRET", "WRONG_STATE", "TOKEN_NEEDED")
DECLARATIONS = ("JOB_OUTCOME_BROKEN", "JOB_OUTCOME_DO_NOT_REUSE")
# The bounds in seconds on how long renewals may be denied before the lease counts as lost. The minimum is enough to replace a
# token file, and the maximum to remove an account and create it again.
MIN_DENIAL_GRACE = 1.0
MAX_DENIAL_GRACE = 5.0
# The lowest revision of a cluster that was restored or recovered.
MIN_RESTORED_REVISION = 1 << 32


class Lease:
    """A lease that this client holds."""

    def __init__(self, cluster: Cluster, granted: GrantedLease, secret: bytes) -> None:
        """Wrap a granted lease. It is not renewed until `start_renewing` is called."""
        self._is_renewing = False
        self.cluster = cluster
        self.worker = granted.worker
        self.job = granted.job_id
        self.epoch = granted.epoch
        self.execution_endpoint = granted.execution_endpoint
        self.commands_disabled = granted.commands_disabled
        self.proof = LeaseProof(
            worker=granted.worker, epoch=granted.epoch, secret=secret, granted_revision=granted.granted_revision
        )
        self.error: Error | None = None
        """The error to raise once the lease is lost or the job was interrupted."""
        self.error_event = asyncio.Event()
        self.valid_until = 0.0
        """The `boot_time` until which the lease is certainly valid."""
        self.renew_at = boot_time()
        self.is_over = False
        self.is_returning = False
        """Whether this client has sent a return, which may end the lease before its response arrives."""
        self.has_requested_command = False
        self.has_given_up_on_agent = False
        """Whether the holder has tried to start a command or a copy."""
        self.has_sent_command = False
        """Whether such a request may have reached the agent."""
        self.return_by_job: str | None = None
        """The name of the return, if this client ended the lease with `return_worker_to_pool`."""
        self._give_up_at: float | None = None
        self._renewed_by = ""
        self.is_saved = False
        """Whether the lease is in a file, so that another process can take it over."""

    def __del__(self) -> None:
        self.warn_if_abandoned("its worker object no longer exists")

    def warn_if_abandoned(self, cause: str) -> None:
        """Log a warning if renewals end for this cause although the lease is still held."""
        if self._is_renewing and not (self.is_over or self.is_saved or _fork.is_forked_child()):
            log.warning("the lease of %s is no longer renewed and will expire, because %s", self.worker, cause)
        self._is_renewing = False

    @property
    def never_reached_agent(self) -> bool:
        """Whether the holder tried to start something, but could never connect to the agent."""
        return self.has_requested_command and not self.has_sent_command and not self.commands_disabled

    def record_command_sent(self) -> None:
        """Record that a command may have started on the worker."""
        self.has_sent_command = True

    def trust(self, granted: GrantedLease, sent_at: float) -> bool:
        """Take the lease's validity from the response to an acquire. Return False if only a renewal can establish it.

        The response may be as old as the request, so it proves little after a long wait.
        """
        remaining = granted.remaining.ToTimedelta().total_seconds()
        if granted.unclaimed or granted.interrupted or boot_time() - sent_at >= remaining / 4:
            return False
        self._renewed_by = self.cluster.endpoints.identity.cluster
        self._extend(remaining, granted.renew_after.ToTimedelta().total_seconds(), sent_at)
        return True

    def start_renewing(self) -> None:
        """Renew the lease in the background until it ends or this object is garbage collected."""
        self._is_renewing = True
        task = asyncio.create_task(_renew_periodically(weakref.ref(self)))
        _RENEWAL_TASKS.add(task)
        task.add_done_callback(_RENEWAL_TASKS.discard)

    async def renew(self, min_timeout: float = 0.0) -> None:
        """Renew the lease once, and record the result. Keep trying for at least `min_timeout` seconds."""
        renewal = lease_pb2.Renewal(worker=self.worker, epoch=self.epoch, secret=self.proof.secret)
        attempt = CallOptions().attempt
        if remaining := max(0.0, self.valid_until - boot_time()):
            # Leave enough time to try other replicas if one does not respond.
            attempt = min(attempt, max(remaining / 4, MIN_ATTEMPT_TIMEOUT))
        renewed = await self.cluster.call(
            lease_pb2.RenewLeasesRequest(renewals=[renewal]),
            lease_pb2.RenewLeasesResponse,
            CallOptions(max(RENEWAL_TIMEOUT, min_timeout), attempt),
        )
        self._give_up_at = None

        result = renewed.response.results[0]
        if not result.refused:
            self._renewed_by = self.cluster.endpoints.identity.cluster
        if result.refused == "WORKER_NOT_FOUND" and self._is_cluster_unrelated(renewed.response.header.revision):
            log.warning("renewal reached another cluster, trying again: %s", result.detail)
            self.renew_at = boot_time() + RETRY_DELAY
        else:
            self._apply_renewal(result, renewed.sent_at)

    def _is_cluster_unrelated(self, revision: int) -> bool:
        """Return whether the cluster that responded at this revision is neither the lease's own nor a restored one."""
        current = self.cluster.endpoints.identity.cluster
        return self._renewed_by not in ("", current) and revision < MIN_RESTORED_REVISION

    def record_failed_renewal(self, exc: Exception) -> None:
        """Schedule another renewal, or end the lease if the cluster has been denying access for too long."""
        if self.is_over or self.cluster.channels.is_closed:
            return
        now = boot_time()
        self.renew_at = now + RETRY_DELAY

        if not isinstance(exc, Error) or exc.reason not in TOKEN_REFUSED_REASONS + SECRET_REFUSED_REASONS:
            log.warning("renewal failed, trying again: %s", exc)
        elif self._is_cluster_unrelated(int(exc.facts.get("revision", 0))):
            log.warning("renewal reached another cluster, trying again: %s", exc)
        elif self._give_up_at is None:
            # The holder needs most of the lease's remaining time to stop.
            grace = min(max((self.valid_until - now) / 4, MIN_DENIAL_GRACE), MAX_DENIAL_GRACE)
            self._give_up_at = now + grace
            log.warning("renewal was denied, trying again for %.0f s: %s", grace, exc)
        elif now >= self._give_up_at:
            message = f"the lease of {self.worker} can no longer be renewed: {exc.message}"
            self._fail(LeaseLost(exc.reason, message, exc.code, facts=exc.facts))

    def record_return_by_job(self, name: str) -> None:
        """Stop renewing, because this client has ended the lease without its secret."""
        self.return_by_job = name
        self.is_over = True

    def _apply_renewal(self, result: lease_pb2.RenewalResult, sent_at: float) -> None:
        if self.is_over:
            return
        if result.interrupted:
            self.renew_at = boot_time() + INTERRUPTED_RENEWAL_INTERVAL
            self.valid_until = 0.0
            self._fail(Interrupted("INTERRUPTED", f"the job on {self.worker} was interrupted: {result.detail}"))
        elif result.refused:
            self._fail(LeaseLost(result.refused, f"the lease of {self.worker} has ended: {result.detail}"))
        else:
            granted = result.granted.ToTimedelta().total_seconds()
            self._extend(granted, result.renew_after.ToTimedelta().total_seconds(), sent_at)

    def _extend(self, granted: float, renew_after: float, sent_at: float) -> None:
        self.renew_at = boot_time() + min(renew_after, granted / 2)
        # Subtract one tick of log time, and 1% for clock drift.
        self.valid_until = max(self.valid_until, sent_at + granted * 0.99 - 0.1)

    def _fail(self, error: Error) -> None:
        if type(error) is not type(self.error):
            log.warning("%s", error)
        self.error = error
        # This comes second, because other threads take a lease that is over without an error for a returned one.
        if isinstance(error, LeaseLost):
            self.is_over = True
        self.error_event.set()

    async def give_back(
        self, outcome: str, exit_code: int | None, *, not_started: bool = False, agent_unreachable: bool = False
    ) -> str:
        """Return the worker. The result is the name of the return, by which its cleaning can be followed."""
        enclosing_job = (os.environ.get("REMUDA_WORKER"), os.environ.get("REMUDA_EPOCH"))
        request = lease_pb2.ReturnWorkerRequest(
            worker=self.worker,
            job_id=self.job,
            epoch=self.epoch,
            secret=self.proof.secret,
            outcome=outcome,
            exit_code=exit_code,
            not_started=not_started,
            agent_unreachable=agent_unreachable,
            after_exit=enclosing_job == (self.worker, str(self.epoch)),
        )
        self.is_returning = True
        try:
            response = await self._send_return(request)
        except Error as exc:
            if exc.reason not in LEASE_LOST_REASONS:
                raise
            self.is_over = True
            if self.return_by_job and outcome not in DECLARATIONS:
                return self.return_by_job
            if not self._was_returned(exc):
                raise LeaseLost(exc.reason, exc.message, exc.code, exc.outcome, facts=exc.facts) from None
            return exc.facts["return"]
        self.is_over = True
        return response.return_name

    async def _send_return(self, request: lease_pb2.ReturnWorkerRequest) -> lease_pb2.ReturnWorkerResponse:
        """Send a return. If the access token is refused, send it again with only the lease's secret."""
        try:
            return await self.cluster.write(request, lease_pb2.ReturnWorkerResponse, RETURN_OPTIONS)
        except Error as exc:
            if exc.reason not in TOKEN_REFUSED_REASONS:
                raise
            first_outcome = exc.outcome

        options = replace(RETURN_OPTIONS, anonymous=True)
        try:
            return await self.cluster.write(request, lease_pb2.ReturnWorkerResponse, options)
        except Error as exc:
            if first_outcome == "unknown":
                exc.outcome = "unknown"
            raise

    def _was_returned(self, exc: Error) -> bool:
        """Return whether the error shows that an earlier attempt returned the worker, and only its response was forgotten."""
        details = (exc.reason, exc.facts.get("cause"), exc.facts.get("job_id"))
        return "return" in exc.facts and details == ("LEASE_ENDED", "RETURNED", self.job)


# asyncio holds only weak references to tasks, so this set keeps them alive.
_RENEWAL_TASKS: set[asyncio.Task[None]] = set()


async def _renew_periodically(lease_ref: "weakref.ref[Lease]") -> None:
    while not _fork.is_forked_child():
        lease = lease_ref()
        if lease is None or lease.is_over or lease.cluster.channels.is_closed:
            return
        wait = lease.renew_at - boot_time()
        if wait <= 0:
            try:
                await lease.renew()
            except Exception as exc:  # noqa: BLE001
                # Catch every error, because the lease would expire unnoticed if this task ended.
                lease.record_failed_renewal(exc)
        del lease
        await asyncio.sleep(min(max(wait, 0.0), CLOCK_CHECK_INTERVAL))
