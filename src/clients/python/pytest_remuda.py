"""The pytest plugin: leases workers for tests, and says which worker a test had and how its return went.

Each process of pytest-xdist leases its own workers; the first process reports for all of them.
"""

from __future__ import annotations

import re
import time
import uuid
from argparse import ArgumentTypeError
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import pytest

# Every run of pytest loads plugins, also where no test wants a worker. The first that does imports gRPC.
if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterator

    from remuda import Client, Worker

SCOPES = ("function", "class", "module", "package", "session")
# Seconds for which the run waits in the end until the last workers are clean.
CLEAN = 30.0

UNITS = {"ms": 0.001, "s": 1, "sec": 1, "m": 60, "min": 60, "h": 3600, "d": 86400}


def seconds(text: str) -> float:
    """Read a time in seconds, or as the command line has it: `5m`, `1h 30m`."""
    with suppress(ValueError):
        return float(text)
    if not re.fullmatch(rf"(\s*\d+\s*({'|'.join(UNITS)}))+\s*", text):
        raise ArgumentTypeError(f"{text!r} is not a duration: use seconds, or `5m`, `1h 30m`")
    return sum(int(number) * UNITS[unit] for number, unit in re.findall(r"(\d+)\s*([a-z]+)", text))


@dataclass
class Lease:
    """A lease, and the tests that had its worker."""

    worker: Worker
    owner: str
    """The fixture that took it, or the test itself."""
    tests: list[str] = field(default_factory=list)


class Leases:
    """What was leased in this process, and what others have reported."""

    def __init__(self, config: pytest.Config) -> None:
        self.rows: list[tuple[str, str, str, list[str]]] = []
        """The worker of each lease, its return, how that went, and the tests."""
        self._config = config
        self._client: Client | None = None
        self._open: list[Lease] = []
        self._all: list[Lease] = []
        self._cluster_error = ""
        self._connection_error = ""
        # The test that runs, and the fixtures that are being set up, the innermost last.
        self._owners = [""]

    def _connect(self) -> Client:
        from remuda import connect  # noqa: PLC0415

        self._client = self._client or connect(cluster=self._config.getoption("remuda_cluster"))
        return self._client

    def lease(self, pool: str | None = None, **options: Any) -> Worker:  # noqa: ANN401
        """Lease a worker, by default as the command line says."""
        process: dict[str, Any] = getattr(self._config, "workerinput", {})
        run = process.get("testrunuid", uuid.uuid4().hex)
        options.setdefault("job", f"pytest-{run[:12]}-{process.get('workerid', 'main')}")
        options.setdefault("selector", self._config.getoption("remuda_selector"))
        options.setdefault("wait", self._config.getoption("remuda_wait"))
        worker = self._lease(pool or self._config.getoption("remuda_pool"), options)
        lease = Lease(worker, self._owners[-1])
        self._open.append(lease)
        self._all.append(lease)
        return worker

    def _lease(self, pool: str, options: dict[str, Any]) -> Worker:
        from remuda import Unavailable  # noqa: PLC0415

        if self._connection_error and not self._all:
            pytest.fail(
                f"no worker: an earlier attempt to reach the cluster failed: {self._connection_error}", pytrace=False
            )
        try:
            return self._connect().lease(pool, **options)
        except Unavailable as exc:
            # Each further test would wait for as long.
            self._connection_error = str(exc)
            raise

    @pytest.hookimpl(hookwrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None]:
        self._owners = [item.nodeid]
        yield
        self._open = [lease for lease in self._open if lease.worker.returned is None]

    @pytest.hookimpl(hookwrapper=True)
    def pytest_fixture_setup(self, fixturedef: pytest.FixtureDef[Any]) -> Generator[None]:
        self._owners.append(fixturedef.argname)
        yield
        self._owners.pop()

    @pytest.hookimpl(hookwrapper=True)
    def pytest_runtest_makereport(self, item: pytest.Item) -> Generator[None, Any]:
        report: pytest.TestReport = (yield).get_result()
        owners = {item.nodeid, *getattr(item, "fixturenames", ())}
        for lease in self._open:
            if lease.owner not in owners:
                continue
            if item.nodeid not in lease.tests:
                lease.tests.append(item.nodeid)
                item.user_properties.append(("remuda_worker", lease.worker.name))
            if report.failed:
                lease.worker.fail()
                report.sections.append(("Remuda worker", lease.worker.name))
            if report.when == "teardown" and lease.worker.returned:
                report.user_properties.append(("remuda_return", lease.worker.returned))

    def pytest_keyboard_interrupt(self, excinfo: pytest.ExceptionInfo[BaseException]) -> None:
        """Fail the jobs that Ctrl-C has cut short. pytest tears down their fixtures later, without raising in them."""
        # pytest also calls this hook when it stops on purpose, as for `pytest.exit` or `--stepwise`.
        if excinfo.errisinstance(KeyboardInterrupt) and not excinfo.errisinstance(pytest.Session.Interrupted):
            for lease in self._open:
                lease.worker.fail()

    @pytest.hookimpl(trylast=True)
    def pytest_sessionfinish(self) -> None:
        """Wait for the receipts. All fixtures are torn down before."""
        until = time.monotonic() + CLEAN
        for lease in self._all:
            name = lease.worker.returned or ""
            verdict = self._cleaning_result(name, until - time.monotonic()) if name else "not returned"
            self.rows.append((lease.worker.name, name, verdict, lease.tests))
        if hasattr(self._config, "workeroutput"):
            self._config.workeroutput["remuda"] = self.rows

    def _cleaning_result(self, name: str, seconds: float) -> str:
        from remuda import Error, Unavailable  # noqa: PLC0415
        from remuda.v1.lease_pb2 import Return  # noqa: PLC0415

        if self._cluster_error:
            return self._cluster_error
        try:
            result = self._connect().wait_return(name, max(seconds, 0))
        except Error as exc:
            verdict = f"unknown: {exc}"
            if isinstance(exc, Unavailable):
                # A cluster that is away is not asked again for each of many leases.
                self._cluster_error = verdict
            return verdict
        if not result.result:
            return "still being cleaned"
        return " ".join((Return.Result.Name(result.result).removeprefix("RESULT_").lower(), result.reason)).strip()

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, node: Any) -> None:  # noqa: ANN401
        """Take what a process of pytest-xdist reports: nothing if it was killed, and the same twice if it gave up."""
        self.rows.extend(row for row in getattr(node, "workeroutput", {}).get("remuda", ()) if row not in self.rows)

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        if not self.rows:
            return
        terminalreporter.section("Remuda workers")
        clean = [row for row in self.rows if row[2] in ("accepted", "retired")]
        workers = len({row[0] for row in self.rows})
        terminalreporter.line(f"{len(self.rows)} leases of {workers} workers, {len(clean)} returned clean")
        for worker, name, verdict, tests in self.rows:
            if terminalreporter.verbosity > 0 or verdict not in ("accepted", "retired"):
                terminalreporter.line(f"{worker}  {verdict}  {name.rpartition('/')[2]}  {' '.join(tests)}")


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the options."""
    group = parser.getgroup("remuda", "Remuda workers for the fixtures remuda_worker and remuda_lease")
    group.addoption("--remuda-cluster", help="login saved by `remuda login` to use (default: REMUDA_CLUSTER)")
    group.addoption("--remuda-pool", default="default", help="pool to lease workers from (default: %(default)s)")
    group.addoption("--remuda-selector", default="", help="labels that workers must have, such as os=linux,!gpu")
    group.addoption(
        "--remuda-wait",
        type=seconds,
        default=300,
        help="how long to wait for a worker, such as 5m (default: %(default)s s)",
    )
    group.addoption(
        "--remuda-scope", choices=SCOPES, default="function", help="what shares a worker (default: %(default)s)"
    )


KEY = pytest.StashKey[Leases]()


def pytest_configure(config: pytest.Config) -> None:
    """Begin to keep account."""
    config.stash[KEY] = Leases(config)
    config.pluginmanager.register(config.stash[KEY], "remuda-leases")


def _scope(fixture_name: str, config: pytest.Config) -> Any:  # noqa: ANN401, ARG001
    return config.getoption("remuda_scope")


@pytest.fixture(scope="session")
def remuda_lease(pytestconfig: pytest.Config) -> Callable[..., Worker]:
    """Lease a worker in a `with` block, with the arguments of `remuda.Client.lease`, for fixtures of your own."""
    return pytestconfig.stash[KEY].lease


@pytest.fixture(scope=_scope)
def remuda_worker(remuda_lease: Callable[..., Worker]) -> Iterator[Worker]:
    """Give a leased worker, which is returned when its scope ends."""
    with remuda_lease() as worker:
        yield worker
