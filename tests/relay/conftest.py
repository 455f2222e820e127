import pytest

from private_cluster import TIMEOUT, private_cluster
from remuda_testbed import until


@pytest.fixture(scope="session")
def shared_cluster():
    with private_cluster() as cluster:
        yield cluster


@pytest.fixture
def cluster(shared_cluster):
    # Every connection that an earlier test opened must have been closed.
    until(lambda: not shared_cluster.relaying_replicas(), TIMEOUT, "no relayed connection")
    shared_cluster.restart_killed_replicas()
    return shared_cluster
