"""Fixtures that give each test its own containers."""

from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from containers import Container, prepare
from deployment import Deployment


@pytest.fixture(scope="session", autouse=True)
def network() -> None:
    """Prepare the network and the base system once."""
    prepare()


@pytest.fixture
def cleanup() -> Iterator[ExitStack]:
    """Destroy the test's containers when it ends."""
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def debian(cleanup: ExitStack) -> Container:
    """Boot a container without Remuda."""
    return Container("replica-1", cleanup)


@pytest.fixture
def cluster(cleanup: ExitStack) -> Deployment:
    """Set up three replicas and a host as the installation page describes."""
    deployment = Deployment(cleanup)
    deployment.set_up()
    return deployment


@pytest.fixture
def small_cluster(cleanup: ExitStack) -> Deployment:
    """Set up one replica and a host."""
    deployment = Deployment(cleanup, replicas=1)
    deployment.set_up_one_replica()
    return deployment
