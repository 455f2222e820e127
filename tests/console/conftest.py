"""Fixtures for the console tests: a `remuda dev` cluster and Chromium.

REMUDA_TEST_EXECUTABLE is the path of `remuda`. Without Chromium the tests are skipped, except in CI.
"""

import os
import shutil
from contextlib import ExitStack

import pytest

from browser import Browser
from remuda_testbed import Dev, until


def pytest_collection_modifyitems(items):
    if not shutil.which("chromium") and not os.environ.get("CI"):
        for item in items:
            item.add_marker(pytest.mark.skip(reason="there is no chromium"))


@pytest.fixture(scope="session")
def browser(tmp_path_factory):
    browser = Browser("chromium", tmp_path_factory.mktemp("browser") / "profile")
    yield browser
    browser.close()


@pytest.fixture
def cluster():
    """Starts a cluster for one test. The pages describe all pools and workers, so tests cannot share one."""
    with Dev(replicas=3, workers=4) as cluster:
        yield cluster


@pytest.fixture
def activity(cluster):
    """Adds a pool with a running job, a waiting job and a worker in maintenance, so that the pages show all three."""
    cluster.run("pool", "create", "other")
    cluster.agent("busy", "broken", pool="other")
    cluster.until("other/broken", "AVAILABLE")
    cluster.run("worker", "maintenance", "other/broken", "--reason", "a fan has failed")

    for name in ("first", "second"):
        cluster.job(name, "sleep", "600", pool="other")
    cluster.until("other/busy", "BUSY")
    until(lambda: len(cluster.query("jobs")["jobs"]) == 2, 60, "both jobs to be listed")


@pytest.fixture
def new_cluster():
    """Starts clusters with the flags and options that a test chooses."""
    with ExitStack() as clusters:
        yield lambda *flags, **options: clusters.enter_context(Dev(*flags, **options))


@pytest.fixture
def console(browser, cluster):
    """Opens the console in a tab, and fails the test if the page reports an error."""
    tab = browser.tab(cluster.console)
    yield tab
    tab.close()
    assert not tab.problems
