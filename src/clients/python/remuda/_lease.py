"""A lease from its grant to its end: the proof of holding it, its renewal in the background, and its return.

The client makes the secret; the cluster sees only its hash until it is presented. A lease counts as lost when the cluster says
so, never because the cluster is silent.
"""

import asyncio
import logging
import weakref

from remuda import _fork
from remuda._cluster import CallOptions, Cluster
from remuda._requests import boot_time
from remuda.agent.v1.execution_pb2 import LeaseProof
from remuda.errors import Error, Interrupted, LeaseLost
from remuda.v1 import lease_pb2
from remuda.v1.worker_pb2 import Lease as GrantedLease

log = logging.getLogger("remuda")

# Seconds. All attempts of one renewal, and the least for one of them: an answer needs a commit.
RENEWAL_TIMEOUT = 5.0
MIN_ATTEMPT_TIMEOUT = 0.3
# After a renewal that had no answer, and after one that said that the job is gone.
RETRY_DELAY = 0.2
INTERRUPTED_RENEWAL_INTERVAL = 5.0
# Between two looks at the clock: timers stand still while the machine sleeps, and leases do not.
CLOCK_CHECK_INTERVAL = 2.0
# A worker that is not returned stays away until its lease ends, so its return is tried for longer than other calls.
RETURN_OPTIONS = CallOptions(30.0, 5.0)
LEASE_LOST_REASONS = ("STALE_LEASE", "LEASE_ENDED", "WRONG_SECRET", "WRONG_STATE")


class Lease:
    """A lease that this client holds."""

    def __init__(self, cluster: Cluster, granted: GrantedLease, secret: bytes) -> None:
        """Hold what was granted; it is not renewed yet."""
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
        """Why no job can run under this lease any more."""
        self.error_event = asyncio.Event()
        self.valid_until = 0.0
        """The boot time before which the lease cannot run out."""
        self.renew_at = boot_time()
        self.is_over = False
        self.has_requested_command = False
        """Whether the holder has tried to start a command or a copy."""
        self.has_sent_command = False
        """Whether such a request may have reached the agent."""

    @property
    def never_reached_agent(self) -> bool:
        """Whether the holder tried to start something, but could never connect to the agent."""
        return self.has_requested_command and not self.has_sent_command and not self.commands_disabled

    def record_command_sent(self) -> None:
        """Record that a command may have started on the worker."""
        self.has_sent_command = True

    def start_renewing(self) -> None:
        """Renew the lease in the background for as long as this object is in use."""
        task = asyncio.create_task(_renew_periodically(weakref.ref(self)))
        _RENEWAL_TASKS.add(task)
        task.add_done_callback(_RENEWAL_TASKS.discard)

    async def renew(self) -> None:
        """Renew the lease once, and take note of the answer."""
        renewal = lease_pb2.Renewal(worker=self.worker, epoch=self.epoch, secret=self.proof.secret)
        attempt = CallOptions().attempt
        if remaining := max(0.0, self.valid_until - boot_time()):
            # A replica that is silent must leave time for the others.
            attempt = min(attempt, max(remaining / 4, MIN_ATTEMPT_TIMEOUT))
        renewed = await self.cluster.call(
            lease_pb2.RenewLeasesRequest(renewals=[renewal]),
            lease_pb2.RenewLeasesResponse,
            CallOptions(RENEWAL_TIMEOUT, attempt),
        )
        self._apply_renewal(renewed.response.results[0], renewed.sent_at)

    def _apply_renewal(self, result: lease_pb2.RenewalResult, sent_at: float) -> None:
        if self.is_over:
            return
        if result.interrupted:
            self.renew_at = boot_time() + INTERRUPTED_RENEWAL_INTERVAL
            self.valid_until = 0.0
            self._fail(Interrupted("INTERRUPTED", f"the job on {self.worker} is gone: {result.detail}"))
        elif result.refused:
            self.is_over = True
            self._fail(LeaseLost(result.refused, f"the lease of {self.worker} has ended: {result.detail}"))
        else:
            granted = result.granted.ToTimedelta().total_seconds()
            self.renew_at = boot_time() + min(result.renew_after.ToTimedelta().total_seconds(), granted / 2)
            # Less a tick of log time, and a hundredth for two clocks that do not run alike.
            self.valid_until = max(self.valid_until, sent_at + granted * 0.99 - 0.1)

    def _fail(self, error: Error) -> None:
        if type(error) is not type(self.error):
            log.warning("%s", error)
        self.error = error
        self.error_event.set()

    async def give_back(self, outcome: str, exit_code: int | None, *, not_started: bool = False) -> str:
        """End the lease, and give the name of the return that begins."""
        request = lease_pb2.ReturnWorkerRequest(
            worker=self.worker,
            job_id=self.job,
            epoch=self.epoch,
            secret=self.proof.secret,
            outcome=outcome,
            exit_code=exit_code,
            not_started=not_started,
        )
        try:
            response = await self.cluster.write(request, lease_pb2.ReturnWorkerResponse, RETURN_OPTIONS)
        except Error as exc:
            if exc.reason not in LEASE_LOST_REASONS:
                raise
            self.is_over = True
            if not self._was_returned(exc):
                raise LeaseLost(exc.reason, exc.message, exc.code, exc.outcome, facts=exc.facts) from None
            return exc.facts["return"]
        self.is_over = True
        return response.return_name

    def _was_returned(self, exc: Error) -> bool:
        """Whether a refused return says that this very return was made: only so many first answers are kept."""
        ended = (exc.reason, exc.facts.get("cause"), exc.facts.get("job_id"))
        return "return" in exc.facts and ended == ("LEASE_ENDED", "RETURNED", self.job)


# asyncio itself keeps no task alive.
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
                # Whatever it is, another try costs nothing, and the end of this task would cost the worker.
                if not lease.cluster.channels.is_closed:
                    log.warning("renewal failed, trying again: %s", exc)
                lease.renew_at = boot_time() + RETRY_DELAY
        del lease
        await asyncio.sleep(min(max(wait, 0.0), CLOCK_CHECK_INTERVAL))
