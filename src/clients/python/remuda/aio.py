"""The asyncio API. `remuda.connect` provides the same features as blocking calls.

A client can be used in one event loop at a time, and a worker only in the loop in which it was leased. That loop also
renews the lease, so code that blocks it for too long lets the lease expire.
"""

import asyncio
import math
import os
import socket
import time
import uuid
from collections.abc import Callable, Coroutine, Generator, Iterable, Mapping
from datetime import timedelta
from functools import partial, wraps
from pathlib import Path
from types import TracebackType
from typing import Any, Generic, Literal, ParamSpec, TypeVar
from weakref import WeakValueDictionary

from google.protobuf.message import Message

from remuda import _fork
from remuda._acquire import acquire
from remuda._cluster import DEFAULT_HOST_TIMEOUT, CallOptions, Cluster
from remuda._endpoints import split
from remuda._events import Events, set_start
from remuda._image import IMAGE_LABEL, RegistryAuth, label_value, prepare_roots, root_request
from remuda._lease import RETURN_OPTIONS, Lease
from remuda._lease_file import resume_lease
from remuda._login import select_login
from remuda._process import Process
from remuda._proxy import Proxy
from remuda._reach import replace_unreachable_workers, return_unused
from remuda._timeouts import finish_cleanup
from remuda._token import Token
from remuda._variables import read_duration, read_variable
from remuda._worker import Outcome, Worker, Workers
from remuda.agent.v1.execution_pb2 import PrepareRootRequest
from remuda.errors import Error, Interrupted, LeaseLost, invalid
from remuda.v1 import lease_pb2, worker_pb2
from remuda.v1.event_pb2 import WatchEventsRequest

__all__ = ["Client", "Events", "Process", "Worker", "Workers", "connect"]

P = ParamSpec("P")
A = TypeVar("A", bound=Message)
H = TypeVar("H", bound=Worker | Workers)
Selector = str | Mapping[str, str]

# The default endpoints, which are those of `remuda dev`. The command line has the same default.
ENDPOINTS = "127.0.0.1:7400,127.0.0.1:7410,127.0.0.1:7420"
# The maximum number of attempts to list workers. A listing starts over if its page token expires.
LISTS = 3


class Leasing(Generic[H]):
    """A pending `lease` or `lease_all` call. Await it, or use it in an `async with` block."""

    def __init__(self, leased: Coroutine[Any, Any, H]) -> None:
        """Wrap the coroutine that leases the workers."""
        self._leased = leased
        self._held: H | None = None

    def __await__(self) -> Generator[Any, None, H]:
        """Wait for the workers."""
        return self._leased.__await__()

    def close(self) -> None:
        """Discard the call without leasing anything."""
        self._leased.close()

    async def __aenter__(self) -> H:
        """Wait for the workers, and hold them until the end of the block."""
        self._held = await self._leased
        return self._held

    async def __aexit__(
        self, kind: type[BaseException] | None, raised: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Return the workers."""
        if self._held is not None:
            await self._held.__aexit__(kind, raised, trace)


def _leasing(method: Callable[P, Coroutine[Any, Any, H]]) -> Callable[P, Leasing[H]]:
    @wraps(method)
    def lease(*args: P.args, **kwargs: P.kwargs) -> Leasing[H]:
        return Leasing(method(*args, **kwargs))

    return lease


class Client:
    """A client of one cluster. It connects when it is first used."""

    def __init__(  # noqa: PLR0913
        self,
        endpoints: str | Iterable[str] | None = None,
        *,
        cluster: str | None = None,
        fixed: bool = False,
        ca: str | os.PathLike[str] | None = None,
        token: str | bytes | None = None,
        token_file: str | os.PathLike[str] | None = None,
        proxy: str | None = None,
        host_timeout: float | None = None,
        holder: str = "",
    ) -> None:
        """Create a client.

        `endpoints` lists replicas as `host:port`. One reachable replica is enough, because the client learns about
        others, unless `fixed` is set. The default is REMUDA_ENDPOINTS, or else the endpoints of `remuda dev`.

        `ca` is a PEM file with the CAs that sign the replicas' certificates, and enables TLS. It defaults to
        REMUDA_CACERT, and is reloaded when it changes. Without a CA, an endpoint written as `https://host[:port]` enables
        TLS with the system's CAs. Its port defaults to 443.

        A cluster with accounts requires an access token. Pass it as `token`, or as `token_file`, which is read again if
        the token is rejected. The default is REMUDA_TOKEN_FILE, or else REMUDA_TOKEN.

        `cluster` names a login saved by `remuda login`, which replaces `endpoints`, `ca` and the token. It defaults to
        REMUDA_CLUSTER unless you pass `endpoints`.

        `proxy` is an HTTP proxy for replicas on other machines, as `http://[USER:PASSWORD@]HOST:PORT`, or "none". It
        defaults to REMUDA_PROXY, or else the proxy of the saved login.

        `host_timeout` is the seconds to wait for a job's host that has stopped responding. The job keeps its lease
        meanwhile. It defaults to REMUDA_HOST_TIMEOUT, or else to five minutes.

        `holder` is the name that is displayed with each lease. It defaults to `user@host`, as on the command line.
        """
        self._holder = holder or _default_holder()
        self._leases: WeakValueDictionary[tuple[str, int], Lease] = WeakValueDictionary()
        login = select_login(cluster, has_endpoints=bool(endpoints), has_credentials=bool(ca or token or token_file))
        # The argument is not reassigned, because pytest prints the values of arguments in a traceback.
        proxy_url = proxy or read_variable("REMUDA_PROXY") or (login.proxy if login else "") or "none"
        http_proxy = Proxy.parse(proxy_url)
        host_timeout = _choose_host_timeout(host_timeout)
        if login:
            self._cluster = Cluster(
                login.endpoints,
                fixed=fixed,
                ca=login.trust,
                token=login.token,
                replicas_file=login.replicas_file,
                proxy=http_proxy,
                host_timeout=host_timeout,
            )
            self._recreate = partial(
                type(self), cluster=login.name, fixed=fixed, proxy=proxy_url, host_timeout=host_timeout, holder=holder
            )
            return
        if not (token or token_file):
            token, token_file = read_variable("REMUDA_TOKEN"), read_variable("REMUDA_TOKEN_FILE") or None
        from_environment = read_variable("REMUDA_ENDPOINTS")
        # A variable that lists no endpoint counts as unset, such as `$A,$B` when both are empty.
        value = endpoints or (from_environment if split(from_environment) else ENDPOINTS)
        ca = ca or read_variable("REMUDA_CACERT") or None
        endpoint_list = [value] if isinstance(value, str) else list(value)
        self._cluster = Cluster(
            endpoint_list,
            fixed=fixed,
            ca=ca,
            token=Token(token, token_file),
            proxy=http_proxy,
            host_timeout=host_timeout,
        )
        self._recreate = partial(
            type(self),
            endpoint_list,
            fixed=fixed,
            ca=ca,
            token=token,
            token_file=token_file,
            proxy=proxy_url,
            host_timeout=host_timeout,
            holder=holder,
        )

    def __reduce__(self) -> tuple[Callable[[], "Client"], tuple[()]]:
        """Pickle only the settings, so that another process opens its own connections."""
        return self._recreate, ()

    @_leasing
    async def lease(  # noqa: PLR0913
        self,
        pool: str | None = None,
        *,
        wait: float | timedelta = 0,
        selector: Selector = "",
        ttl: float | timedelta | None = None,
        job: str | None = None,
        job_labels: Mapping[str, str] | None = None,
        priority: int = 0,
        image: str | None = None,
        registry_auth: RegistryAuth = False,
        network: Literal["none"] | None = None,
    ) -> Worker:
        """Lease a worker from a pool, and renew the lease until the worker is returned.

        `pool` is a pool's name, or a specific worker such as `ci/w-1`. It defaults to `REMUDA_POOL`, or else to `default`.
        `selector` restricts the workers by their labels, as in `os=linux,!gpu` or `{"os": "linux"}`. `job` sets the job's
        id, which is random by default.

        `wait` is how long to wait for a free worker, up to a day. By default, the call raises `NoAvailableWorker`
        immediately if none is free. `ttl` is how long the lease lasts without a renewal. Both accept seconds or a
        `timedelta`.

        In a pool with fresh roots, `image` runs the commands in that container image, and the call returns once it has
        been pulled. `registry_auth` is a user name and password for its registry, or True for those that `docker login`
        has stored. `network="none"` gives the commands only a loopback interface.
        """
        root = await root_request(image, registry_auth, network)
        request = self._acquire_request(pool, selector, ttl, job, job_labels, priority)
        return (await self._lease(request, _to_seconds("wait", wait), root))[0]

    @_leasing
    async def lease_all(  # noqa: PLR0913
        self,
        count: int,
        pool: str | None = None,
        *,
        wait: float | timedelta = 0,
        selector: Selector = "",
        ttl: float | timedelta | None = None,
        job: str | None = None,
        job_labels: Mapping[str, str] | None = None,
        priority: int = 0,
        image: str | None = None,
        registry_auth: RegistryAuth = False,
        network: Literal["none"] | None = None,
    ) -> Workers:
        """Lease `count` workers atomically, up to 64. The other arguments are the same as for `lease`."""
        if not count:
            # The cluster would treat a count of zero as one.
            return Workers()
        root = await root_request(image, registry_auth, network)
        request = self._acquire_request(pool, selector, ttl, job, job_labels, priority)
        request.count = count
        return Workers(await self._lease(request, _to_seconds("wait", wait), root))

    @_leasing
    async def resume(self, path: str | os.PathLike[str]) -> Worker:
        """Take over the lease in a file from `Worker.save` or `remuda acquire`. Raise `LeaseLost` if it has ended."""
        return self._worker(*await resume_lease(self._cluster, Path(path)))

    def _acquire_request(  # noqa: PLR0913, PLR0917
        self,
        pool: str | None,
        selector: Selector,
        ttl: float | timedelta | None,
        job: str | None,
        job_labels: Mapping[str, str] | None,
        priority: int,
    ) -> lease_pb2.AcquireWorkerRequest:
        request = lease_pb2.AcquireWorkerRequest(
            pool=_full_name((read_variable("REMUDA_POOL") or "default") if pool is None else pool),
            job_id=job or f"run-{uuid.uuid4().hex}",
            job_labels=job_labels,
            selector=_format_selector(selector),
            priority=priority,
            holder=self._holder,
        )
        if ttl is not None:
            request.ttl.FromNanoseconds(int(_to_seconds("ttl", ttl) * 1e9))
        return request

    async def _lease(
        self, request: lease_pb2.AcquireWorkerRequest, wait: float, root: PrepareRootRequest | None
    ) -> list[Worker]:
        if root is not None and root.image:
            request.job_labels.setdefault(IMAGE_LABEL, label_value(root.image))
        deadline = time.monotonic() + wait
        granted = await acquire(self._cluster, request, wait)
        try:
            await replace_unreachable_workers(self._cluster, request, deadline, granted)
            if root is not None:
                await prepare_roots(self._cluster, request, wait, granted, root)
            return [self._worker(*grant) for grant in granted]
        except BaseException:
            if not _fork.is_forked_child():
                await finish_cleanup(asyncio.gather(*(return_unused(lease) for lease, _ in granted)))
            raise

    def _worker(self, lease: Lease, granted: worker_pb2.Lease) -> Worker:
        self._leases[lease.worker, lease.epoch] = lease
        return Worker(lease, granted.worker_labels, granted.worker_annotations)

    async def workers(self, pool: str = "", *, selector: Selector = "") -> list[worker_pb2.Worker]:
        """List the workers of a pool, or of all pools, with their states."""
        request = worker_pb2.ListWorkersRequest(
            parent=pool and _pool_name(pool), selector=_format_selector(selector), page_size=1000
        )
        for attempt in range(LISTS - 1):
            try:
                return await self._list_all_pages(request, is_restart=attempt > 0)
            except Error as exc:
                # The replica that issued the page token is gone, so start over.
                if exc.reason != "PAGE_EXPIRED":
                    raise
        return await self._list_all_pages(request, is_restart=True)

    async def _list_all_pages(
        self, request: worker_pb2.ListWorkersRequest, *, is_restart: bool
    ) -> list[worker_pb2.Worker]:
        request.page_token = ""
        workers: list[worker_pb2.Worker] = []
        options = CallOptions()
        while True:
            page = await self._cluster.call(request, worker_pb2.ListWorkersResponse, options)
            workers.extend(page.response.workers)
            request.page_token = page.response.next_page_token
            if not request.page_token:
                return workers
            # A page token is valid only at the replica that issued it. Large pages can make every replica seem faulty,
            # so a list that has already started over waits for its replica.
            timeout = options.total if is_restart else options.attempt
            options = CallOptions(attempt=timeout, first_endpoint=page.endpoint, leaves_faulty_replicas=not is_restart)

    def events(
        self, parent: str = "", *, selector: Selector = "", since: str | int | None = None, follow: bool = True
    ) -> Events:
        """Watch the events of a pool, of a worker given by its full name, or by default of the whole cluster.

        `since` is a revision or the `token` of an earlier watch. By default, only new events are delivered. With
        `follow=False`, the watch ends once it has caught up.
        """
        request = WatchEventsRequest(
            parent=parent and _pool_name(parent), selector=_format_selector(selector), no_follow=not follow
        )
        set_start(request, since)
        return Events(self._cluster, request)

    async def renew_job(
        self, worker: str, job: str, *, epoch: int | None = None, ttl: float | timedelta | None = None
    ) -> lease_pb2.RenewalResult:
        """Renew the lease that `job` holds once, without its secret. The caller must be allowed to stop that job.

        Pass the lease's `epoch` if job ids are reused. `ttl` changes how long the lease lasts without a renewal, and the
        result's `granted` says how long it lasts now. After `LeaseLost` or `Interrupted`, the job must stop.
        """
        request = lease_pb2.RenewJobRequest(worker=_worker_name(worker), job_id=job, epoch=epoch)
        if ttl is not None:
            request.ttl.FromNanoseconds(int(_to_seconds("ttl", ttl) * 1e9))

        try:
            return (await self._cluster.call(request, lease_pb2.RenewJobResponse)).response.result
        except Error as exc:
            if exc.reason not in ("LEASE_ENDED", "JOB_NOT_FOUND", "WORKER_NOT_FOUND", "INTERRUPTED"):
                raise
            kind = Interrupted if exc.reason == "INTERRUPTED" else LeaseLost
            raise kind(exc.reason, exc.message, exc.code, exc.outcome, facts=exc.facts) from None

    async def return_worker_to_pool(  # noqa: PLR0913
        self,
        worker: str,
        job: str,
        *,
        outcome: Outcome | None = None,
        exit_code: int | None = None,
        epoch: int | None = None,
        work_stopped: bool = False,
        wait: float | timedelta = 0,
    ) -> lease_pb2.ReturnWorkerToPoolResponse:
        """Return a worker, such as `ci/w-1`, if it is busy with `job`. The caller must be allowed to stop that job.

        `outcome` is as for `Worker.give_back`. It defaults to `failure` if `exit_code` is nonzero, and otherwise to
        `success`. A negative `exit_code` stands for a signal, as in `subprocess`. A status above 255, as on Windows, is
        recorded as a failure without its number.

        If the worker has had several jobs with that id within an hour, the call fails with EPOCH_NEEDED unless you pass the
        lease's `epoch`, or this client holds the lease.

        Set `work_stopped` if you know that nothing uses the worker any more. Otherwise a lease-only worker is cleaned only
        once its holder has returned it too, or has had time to stop. A client that holds the lease always confirms this.

        `wait` is how long to wait for the cleaning and the health check. The response's `ret` is then the same record as
        from `wait_return`. Its `already_returned` is true if an earlier call or attempt had returned the worker.
        """
        name = _worker_name(worker)
        wait = _to_seconds("wait", wait)
        outcome = outcome or ("failure" if exit_code else "success")

        own = [lease.epoch for lease in list(self._leases.values()) if (lease.worker, lease.job) == (name, job)]
        is_enclosing = (os.environ.get("REMUDA_WORKER"), os.environ.get("REMUDA_JOB")) == (name, job)
        epoch = epoch or max(own, default=int(os.environ.get("REMUDA_EPOCH", "0")) if is_enclosing else 0)
        request = lease_pb2.ReturnWorkerToPoolRequest(
            worker=name,
            job_id=job,
            outcome=f"JOB_OUTCOME_{outcome.upper()}",
            exit_code=128 - exit_code if exit_code and exit_code < 0 else exit_code,
            epoch=epoch,
            work_stopped=work_stopped or epoch in own,
            actor=self._holder,
        )

        if own_lease := self._leases.get((name, epoch)):
            own_lease.is_returning = True
        response = (await self._cluster.call(request, lease_pb2.ReturnWorkerToPoolResponse, RETURN_OPTIONS)).response
        if own_lease := self._leases.get((name, response.epoch)):
            own_lease.record_return_by_job(response.return_name)

        if wait > 0:
            try:
                response.ret.CopyFrom(await self.wait_return(response.return_name, wait))
            except Error as exc:
                # A failed read has the outcome `absent`, which would claim that the worker is still leased.
                exc.outcome = "unknown"
                exc.message = f"{name} was returned, but the result of its cleaning could not be read: {exc.message}"
                raise
        return response

    async def wait_return(self, name: str, timeout: float = 300) -> lease_pb2.Return:
        """Wait until a returned worker is clean or out of service, and return the record of its return.

        `name` comes from `Worker.give_back` or `Worker.returned`. The record's `result` is RESULT_UNSPECIFIED if cleaning
        has not finished after `timeout` seconds.
        """
        # A job under `remuda enter` cannot see the end of its own return, which begins when the job exits.
        is_own = name == f"{os.environ.get('REMUDA_WORKER')}/returns/{os.environ.get('REMUDA_EPOCH')}"
        deadline = time.monotonic() + (0 if is_own else timeout)
        request = lease_pb2.GetReturnRequest(name=name)
        while True:
            # Use short polls, so that the client soon leaves a replica that has lost its leader.
            wait = min(max(deadline - time.monotonic(), 0), 20)
            request.wait.FromNanoseconds(int(wait * 1e9))
            response = (
                await self._cluster.call(request, lease_pb2.GetReturnResponse, CallOptions.for_wait(wait))
            ).response
            if response.ret.result or time.monotonic() >= deadline:
                return response.ret
            request.read.min_revision = max(request.read.min_revision, response.header.revision)

    async def call(self, request: Message, answer: type[A]) -> A:
        """Send a unary request of the gRPC API, and return its response of type `answer`.

        Transient errors are retried for up to 10 seconds. A write gets a request id, so that it takes effect at most
        once. An acquire without a secret needs none, and is retried for as long as it may wait.
        """
        if isinstance(request, lease_pb2.AcquireWorkerRequest) and not request.secret_sha256:
            options = CallOptions.for_wait(request.wait.ToTimedelta().total_seconds())
            return (await self._cluster.call(request, answer, options)).response
        if "request" in request.DESCRIPTOR.fields_by_name:
            return await self._cluster.write(request, answer)
        return (await self._cluster.call(request, answer)).response

    async def close(self) -> None:
        """Close all connections permanently. Leases that are still held expire, and pending calls fail."""
        for lease in list(self._leases.values()):
            lease.warn_if_abandoned("its client was closed")
        await self._cluster.channels.close()

    async def __aenter__(self) -> "Client":
        """Use the client until the end of the block."""
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, raised: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Close the client."""
        await self.close()


def _choose_host_timeout(given: float | None) -> float:
    """Return the limit for silent hosts, from the client's argument, the environment or the default."""
    seconds = read_duration("REMUDA_HOST_TIMEOUT") if given is None else given
    if seconds is not None and not seconds >= 0:
        message = f"host_timeout must be zero or more seconds, not {seconds}"
        raise invalid(message)
    return DEFAULT_HOST_TIMEOUT if seconds is None else seconds


def _default_holder() -> str:
    """Return `user@host`, cut to the 64 characters that the cluster accepts."""
    user = os.environ.get("USER") or os.environ.get("LOGNAME") or os.environ.get("USERNAME")
    if not user:
        user = f"uid-{os.getuid()}" if hasattr(os, "getuid") else "unknown"
    return "".join(filter(str.isprintable, f"{user}@{socket.gethostname()}"))[:64]


connect = Client


def _to_seconds(name: str, value: float | timedelta) -> float:
    """Convert the argument `name` to seconds, and reject values that are not finite numbers."""
    if isinstance(value, timedelta):
        return value.total_seconds()
    try:
        is_finite = math.isfinite(value)
    except TypeError:
        raise TypeError(f"`{name}` must be a number of seconds or a timedelta, not {value!r}") from None
    if not is_finite:
        raise invalid(f"`{name}` must be finite and at most a day, not {value}")
    return value


def _format_selector(selector: Selector) -> str:
    """Convert a mapping of labels to a selector that requires all of them. Return a string unchanged."""
    if not isinstance(selector, Mapping):
        return selector
    terms = [f"{key}={value}" for key, value in selector.items()]
    for term in terms:
        # These characters would change the meaning of the selector.
        if term.count("=") > 1 or any(character in term for character in ",!"):
            raise invalid(f"selector: `{term}` is not a valid label")
    return ",".join(terms)


def _full_name(name: str) -> str:
    """Expand a pool such as `ci`, or a worker such as `ci/w-1`, to its full name."""
    pool, is_worker, worker = name.removeprefix("pools/").partition("/")
    return f"pools/{pool}/workers/{worker.removeprefix('workers/')}" if is_worker else f"pools/{pool}"


def _worker_name(worker: str) -> str:
    name = _full_name(worker)
    if "/workers/" not in name:
        raise invalid(f"`worker` must include its pool, as in ci/w-1, but is {worker!r}")
    return name


def _pool_name(name: str) -> str:
    return name if name.startswith("pools/") else f"pools/{name}"
