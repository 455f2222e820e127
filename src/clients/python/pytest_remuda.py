"""A pytest plugin that leases workers for tests, and reports which worker each test used and whether it came back clean.

With pytest-xdist, each process leases its own workers, and the controller reports for all of them.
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

# pytest loads this plugin on every run, so the slow import of gRPC is deferred until a test needs a worker.
if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterator

    from remuda import Client, Worker

SCOPES = ("function", "class", "module", "package", "session")
# The seconds to wait at the end of the session for the last workers to be cleaned.
CLEAN = 30.0

UNITS = {"ms": 0.001, "s": 1, "sec": 1, "m": 60, "min": 60, "h": 3600, "d": 86400}


def seconds(text: str) -> float:
    """Parse a number of seconds, or a duration in the command line's format, such as `5m` or `1h 30m`."""
    with suppress(ValueError):
        return float(text)
    if not re.fullmatch(rf"(\s*\d+\s*({'|'.join(UNITS)}))+\s*", text):
        raise ArgumentTypeError(f"{text!r} is not a duration: use seconds, or `5m`, `1h 30m`")
    return sum(int(number) * UNITS[unit] for number, unit in re.findall(r"(\d+)\s*([a-z]+)", text))


@dataclass
class Lease:
    """A leased worker and the tests that used it."""

    worker: Worker
    owner: str
    """The name of the fixture, or the id of the test, that leased the worker."""
    tests: list[str] = field(default_factory=list)
    fixture: pytest.FixtureDef[Any] | None = None
    is_torn_down: bool = False
    """Whether the fixture that leased the worker has ended, even if it could not return the worker."""


class Leases:
    """Tracks this process's leases, and collects those that pytest-xdist processes report."""

    def __init__(self, config: pytest.Config) -> None:
        self.rows: list[tuple[str, str, str, list[str]]] = []
        """For each lease: the worker's name, the name of its return, the result of cleaning, and the tests."""
        self._config = config
        self._client: Client | None = None
        self._open: list[Lease] = []
        self._all: list[Lease] = []
        self._cluster_error = ""
        self._connection_error = ""
        # The running test, and the fixtures that are being set up, with the innermost last.
        self._test = ""
        self._fixtures: list[pytest.FixtureDef[Any]] = []
        # The parametrized fixtures that several tests share.
        self._shared_parameters: set[str] = set()

    def _connect(self) -> Client:
        from remuda import connect  # noqa: PLC0415

        self._client = self._client or connect(cluster=self._config.getoption("remuda_cluster"))
        return self._client

    def lease(self, pool: str | None = None, **options: Any) -> Worker:  # noqa: ANN401
        """Lease a worker, taking the defaults from pytest's command-line options."""
        process: dict[str, Any] = getattr(self._config, "workerinput", {})
        run = process.get("testrunuid", uuid.uuid4().hex)
        options.setdefault("job", f"pytest-{run[:12]}-{process.get('workerid', 'main')}")
        options.setdefault("selector", self._config.getoption("remuda_selector"))
        options.setdefault("wait", self._config.getoption("remuda_wait"))
        worker = self._lease(pool or self._config.getoption("remuda_pool"), options)
        fixture = self._fixtures[-1] if self._fixtures else None
        lease = Lease(worker, fixture.argname if fixture else self._test, fixture=fixture)
        self._open.append(lease)
        self._all.append(lease)
        return worker

    def _lease(self, pool: str | None, options: dict[str, Any]) -> Worker:
        from remuda import Unavailable  # noqa: PLC0415

        if self._connection_error and not self._all:
            pytest.fail(
                f"no worker: an earlier attempt to reach the cluster failed: {self._connection_error}", pytrace=False
            )
        try:
            return self._connect().lease(pool, **options)
        except Unavailable as exc:
            # Remember the failure, so that every later test does not wait for the same timeout.
            self._connection_error = str(exc)
            raise

    @pytest.hookimpl(hookwrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None]:
        self._test = item.nodeid
        yield
        self._open = [lease for lease in self._open if lease.worker.returned is None and not lease.is_torn_down]

    @pytest.hookimpl(hookwrapper=True)
    def pytest_fixture_setup(
        self, fixturedef: pytest.FixtureDef[Any], request: pytest.FixtureRequest
    ) -> Generator[None]:
        if hasattr(request, "param") and request.scope != "function":
            self._shared_parameters.add(fixturedef.argname)
        self._fixtures.append(fixturedef)
        yield
        self._fixtures.pop()

    def pytest_fixture_post_finalizer(self, fixturedef: pytest.FixtureDef[Any]) -> None:
        for lease in self._open:
            if lease.fixture is fixturedef:
                lease.is_torn_down = True

    def pytest_runtest_setup(self, item: pytest.Item) -> None:
        # When a shared fixture's parameter changes, this setup may replace the lost worker, so it has to run.
        if self._shared_parameters.isdisjoint(getattr(item, "fixturenames", ())):
            self._raise_if_lease_lost(item)

    def pytest_runtest_call(self, item: pytest.Item) -> None:
        self._raise_if_lease_lost(item)

    def _raise_if_lease_lost(self, item: pytest.Item) -> None:
        """Keep a test from using a fixture's worker that another job may have by now. A cluster outage stops no test."""
        for lease in self._open:
            if lease.owner in getattr(item, "fixturenames", ()) and not (lease.is_torn_down or lease.worker.returned):
                from remuda import Interrupted, Unavailable  # noqa: PLC0415

                with suppress(Interrupted, Unavailable):
                    lease.worker.check()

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
        """Wait for the results of cleaning. This runs last, after all fixtures have been torn down."""
        deadline = time.monotonic() + CLEAN
        for lease in self._all:
            name = lease.worker.returned or ""
            verdict = self._cleaning_result(name, deadline - time.monotonic()) if name else "not returned"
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
                # Remember the failure, so that the remaining leases do not each wait for the same timeout.
                self._cluster_error = verdict
            return verdict
        if not result.result:
            return "still being cleaned"
        return " ".join((Return.Result.Name(result.result).removeprefix("RESULT_").lower(), result.reason)).strip()

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, node: Any) -> None:  # noqa: ANN401
        """Collect an xdist process's leases. It reports none if it was killed, and reports twice if it exited early."""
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
    """Add the `--remuda-*` options."""
    group = parser.getgroup("remuda", "Remuda workers for the fixtures remuda_worker and remuda_lease")
    group.addoption("--remuda-cluster", help="login saved by `remuda login` to use (default: REMUDA_CLUSTER)")
    group.addoption("--remuda-pool", help="pool to lease workers from (default: $REMUDA_POOL, or `default`)")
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
    """Register the plugin object that tracks leases."""
    config.stash[KEY] = Leases(config)
    config.pluginmanager.register(config.stash[KEY], "remuda-leases")


def _scope(fixture_name: str, config: pytest.Config) -> Any:  # noqa: ANN401, ARG001
    return config.getoption("remuda_scope")


@pytest.fixture(scope="session")
def remuda_lease(pytestconfig: pytest.Config) -> Callable[..., Worker]:
    """Provide a function like `remuda.Client.lease` for your own fixtures. Use its result in a `with` block."""
    return pytestconfig.stash[KEY].lease


@pytest.fixture(scope=_scope)
def remuda_worker(remuda_lease: Callable[..., Worker]) -> Iterator[Worker]:
    """Provide a leased worker, which is returned when the fixture's scope ends."""
    with remuda_lease() as worker:
        yield worker
