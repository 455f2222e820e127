"""Fixtures that install Remuda on the cluster that `tests/kubernetes/test` starts."""

import os
from collections.abc import Generator, Iterator

import pytest

from dns import Dns
from installation import Installation
from remuda_testbed import Machine


def pytest_configure() -> None:
    """Refuse to run against any other cluster, because the tests drain nodes and delete volumes."""
    own = os.environ.get("REMUDA_TEST_KUBECONFIG")
    if not own or own != os.environ.get("KUBECONFIG"):
        raise pytest.UsageError("run these tests with `make test-kubernetes`, which starts a cluster for them")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Function) -> Generator[None, None, None]:
    """Add the pods' status and logs to the output of a failed test."""
    try:
        yield
    except Exception:
        for site in {value for value in item.funcargs.values() if isinstance(value, Installation)}:
            print(site.describe())
        raise


@pytest.fixture(scope="session", autouse=True)
def dns() -> Iterator[Dns]:
    """Run the cluster's DNS server."""
    with Machine() as machine:
        yield Dns(machine)


@pytest.fixture(scope="session")
def shared_site() -> Iterator[Installation]:
    """Install the unchanged manifests by following the manual."""
    with Installation("remuda") as site:
        try:
            assert site.follow("Install").endswith("\nhello\n")
            site.log_in()
        except AssertionError:
            print(site.describe())
            raise
        yield site


@pytest.fixture
def site(shared_site: Installation) -> Installation:
    """Return the shared installation, once it is healthy and idle."""
    shared_site.wait_until_healthy()
    shared_site.wait_for_free_workers()
    return shared_site


@pytest.fixture
def empty_site() -> Iterator[Installation]:
    """Create another namespace, in which nothing is installed."""
    with Installation(f"other-{os.urandom(3).hex()}") as site:
        site.kubectl(f"create namespace {site.namespace}")
        yield site
        site.uninstall()
