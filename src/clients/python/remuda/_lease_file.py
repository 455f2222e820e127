"""Saves and loads leases in the format of the command line's lease files."""

import json
import os
import tempfile
from pathlib import Path

from grpc import StatusCode

from remuda._cluster import Cluster
from remuda._lease import Lease
from remuda.agent.v1.execution_pb2 import LeaseProof
from remuda.errors import Error, LeaseLost, invalid
from remuda.v1 import worker_pb2
from remuda.v1.lease_pb2 import GetLeaseRequest, GetLeaseResponse


async def save_lease(lease: Lease, path: Path) -> None:
    """Write a lease to a file, unless that file holds another running lease or something else."""
    if stored := _read_if_present(path):
        is_other = (stored.worker, stored.secret) != (lease.worker, lease.proof.secret)
        if is_other and await _find_running_lease(lease.cluster, stored, may_be_rounded=False):
            raise FileExistsError(f"{path} holds a running lease of {stored.worker}")

    fields = {
        "worker": lease.worker,
        "job": lease.job,
        "epoch": lease.epoch,
        "secret": lease.proof.secret.hex(),
        "grantedRevision": lease.proof.granted_revision,
        "executionEndpoint": lease.execution_endpoint,
    }
    _write_atomically(path, json.dumps(fields, indent=2) + "\n")
    lease.is_saved = True


async def resume_lease(cluster: Cluster, path: Path) -> tuple[Lease, worker_pb2.Lease]:
    """Read a lease from a file, check that it is still held, and start renewing it."""
    stored = _read(path)
    granted = await _find_running_lease(cluster, stored, may_be_rounded=True)
    if granted is None:
        message = f"the lease of {stored.worker} in {path} has ended, or belongs to another cluster"
        raise LeaseLost("LEASE_ENDED", message, StatusCode.FAILED_PRECONDITION)

    # The cluster checks the secret, so a later lease with a similar epoch is not taken over.
    lease = Lease(cluster, granted, stored.secret)
    await lease.renew()
    if isinstance(lease.error, LeaseLost):
        raise lease.error

    # The previous process may have started commands.
    lease.record_command_sent()
    lease.is_saved = True
    lease.start_renewing()
    return lease, granted


async def _find_running_lease(cluster: Cluster, stored: LeaseProof, *, may_be_rounded: bool) -> worker_pb2.Lease | None:
    """Return the worker's lease if it has the stored epoch. JSON tools round epochs to floating-point numbers."""
    try:
        lease = (await cluster.call(GetLeaseRequest(worker=stored.worker), GetLeaseResponse)).response.lease
    except Error as exc:
        if exc.code is StatusCode.NOT_FOUND:
            return None
        raise

    may_be_rounded = may_be_rounded or lease.granted_revision == stored.granted_revision
    matches = float(lease.epoch) == float(stored.epoch) if may_be_rounded else lease.epoch == stored.epoch
    return lease if matches else None


def _read(path: Path) -> LeaseProof:
    try:
        fields = json.loads(path.read_bytes())
        return LeaseProof(
            worker=fields["worker"],
            epoch=int(fields["epoch"]),
            secret=bytes.fromhex(fields["secret"]),
            granted_revision=int(fields.get("grantedRevision", 0)),
        )
    except (KeyError, TypeError, ValueError):
        raise invalid(f"{path} is not a lease file") from None


def _read_if_present(path: Path) -> LeaseProof | None:
    if path.exists() and not path.is_file():
        raise invalid(f"{path} is not a regular file")
    return _read(path) if path.exists() and path.stat().st_size else None


def _write_atomically(path: Path, text: str) -> None:
    """Replace a file with one that only its owner can read. A crash leaves either the old contents or the new."""
    target = path.resolve()
    descriptor, temporary = tempfile.mkstemp(dir=target.parent, prefix=f".{target.name}.")
    try:
        with os.fdopen(descriptor, "w", encoding="utf-8") as file:
            file.write(text)
            file.flush()
            os.fsync(descriptor)
        Path(temporary).replace(target)
    finally:
        Path(temporary).unlink(missing_ok=True)
