import pytest

from private_cluster import private_cluster, until


@pytest.fixture(scope="session")
def shared_cluster():
    with private_cluster() as cluster:
        yield cluster


@pytest.fixture
def cluster(shared_cluster):
    # Every connection that an earlier test opened must have been closed.
    until("no relayed connection", lambda: not shared_cluster.relaying_replicas())
    shared_cluster.restart_killed_replicas()
    return shared_cluster
