"""A lease from its grant to its end: the proof of holding it, its renewal in the background, and its return.

The client makes the secret; the cluster sees only its hash until it is presented. A lease counts as lost when the cluster says
so, never because the cluster is silent.
"""

import asyncio
import logging
import weakref

from remuda import _fork
from remuda._cluster import Cluster, Patience
from remuda._requests import boot_time
from remuda.agent.v1.execution_pb2 import LeaseProof
from remuda.errors import Error, Interrupted, LeaseLost
from remuda.v1 import lease_pb2
from remuda.v1.worker_pb2 import Lease as Granted

log = logging.getLogger("remuda")

# Seconds. All attempts of one renewal, and the least for one of them: an answer needs a commit.
RENEWAL = 5.0
ATTEMPT_MIN = 0.3
# After a renewal that had no answer, and after one that said that the job is gone.
AGAIN = 0.2
AFTER_INTERRUPTION = 5.0
# Between two looks at the clock: timers stand still while the machine sleeps, and leases do not.
LOOK = 2.0
# A worker that is not returned stays away until its lease ends, so its return is tried for longer than other calls.
RETURN = Patience(30.0, 5.0)
NOT_OURS = ("STALE_LEASE", "LEASE_ENDED", "WRONG_SECRET", "WRONG_STATE")


class Lease:
    """A lease that this client holds."""

    def __init__(self, cluster: Cluster, granted: Granted, secret: bytes) -> None:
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
        self.trouble: Error | None = None
        """Why no job can run under this lease any more."""
        self.troubled = asyncio.Event()
        self.held_until = 0.0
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

    def keep(self) -> None:
        """Renew the lease in the background for as long as this object is in use."""
        task = asyncio.create_task(_keep(weakref.ref(self)))
        _RENEWALS.add(task)
        task.add_done_callback(_RENEWALS.discard)

    async def renew(self) -> None:
        """Renew the lease once, and take note of the answer."""
        renewal = lease_pb2.Renewal(worker=self.worker, epoch=self.epoch, secret=self.proof.secret)
        attempt = Patience().attempt
        if left := max(0.0, self.held_until - boot_time()):
            # A replica that is silent must leave time for the others.
            attempt = min(attempt, max(left / 4, ATTEMPT_MIN))
        answered = await self.cluster.ask(
            lease_pb2.RenewLeasesRequest(renewals=[renewal]), lease_pb2.RenewLeasesResponse, Patience(RENEWAL, attempt)
        )
        self._take(answered.answer.results[0], answered.sent)

    def _take(self, result: lease_pb2.RenewalResult, sent: float) -> None:
        if self.is_over:
            return
        if result.interrupted:
            self.renew_at = boot_time() + AFTER_INTERRUPTION
            self.held_until = 0.0
            self._fail(Interrupted("INTERRUPTED", f"the job on {self.worker} is gone: {result.detail}"))
        elif result.refused:
            self.is_over = True
            self._fail(LeaseLost(result.refused, f"the lease of {self.worker} has ended: {result.detail}"))
        else:
            granted = result.granted.ToTimedelta().total_seconds()
            self.renew_at = boot_time() + min(result.renew_after.ToTimedelta().total_seconds(), granted / 2)
            # Less a tick of log time, and a hundredth for two clocks that do not run alike.
            self.held_until = max(self.held_until, sent + granted * 0.99 - 0.1)

    def _fail(self, trouble: Error) -> None:
        if type(trouble) is not type(self.trouble):
            log.warning("%s", trouble)
        self.trouble = trouble
        self.troubled.set()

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
            answer = await self.cluster.write(request, lease_pb2.ReturnWorkerResponse, RETURN)
        except Error as failed:
            if failed.reason not in NOT_OURS:
                raise
            self.is_over = True
            if not self._was_returned(failed):
                raise LeaseLost(
                    failed.reason, failed.message, failed.code, failed.outcome, facts=failed.facts
                ) from None
            return failed.facts["return"]
        self.is_over = True
        return answer.return_name

    def _was_returned(self, failed: Error) -> bool:
        """Whether a refused return says that this very return was made: only so many first answers are kept."""
        ended = (failed.reason, failed.facts.get("cause"), failed.facts.get("job_id"))
        return "return" in failed.facts and ended == ("LEASE_ENDED", "RETURNED", self.job)


# asyncio itself keeps no task alive.
_RENEWALS: set[asyncio.Task[None]] = set()


async def _keep(lease_of: "weakref.ref[Lease]") -> None:
    while not _fork.is_forked_child():
        lease = lease_of()
        if lease is None or lease.is_over or lease.cluster.channels.is_closed:
            return
        wait = lease.renew_at - boot_time()
        if wait <= 0:
            try:
                await lease.renew()
            except Exception as failed:  # noqa: BLE001
                # Whatever it is, another try costs nothing, and the end of this task would cost the worker.
                if not lease.cluster.channels.is_closed:
                    log.warning("renewal failed, trying again: %s", failed)
                lease.renew_at = boot_time() + AGAIN
        del lease
        await asyncio.sleep(min(max(wait, 0.0), LOOK))
