"""Fixtures for the console tests: a `remuda dev` cluster and Chromium.

REMUDA_TEST_EXECUTABLE is the path of `remuda`. Without Chromium the tests are skipped, except in CI.
"""

import os
import shutil
from contextlib import ExitStack

import pytest

from browser import Browser
from remuda_testbed import Dev


def pytest_collection_modifyitems(items):
    if not shutil.which("chromium") and not os.environ.get("CI"):
        for item in items:
            item.add_marker(pytest.mark.skip(reason="there is no chromium"))


@pytest.fixture(scope="session")
def browser(tmp_path_factory):
    browser = Browser("chromium", tmp_path_factory.mktemp("browser") / "profile")
    yield browser
    browser.close()


@pytest.fixture(scope="session")
def cluster():
    with Dev(replicas=3, workers=4) as cluster:
        yield cluster


@pytest.fixture
def new_cluster():
    """Starts clusters that are private to one test."""
    with ExitStack() as clusters:
        yield lambda *flags, **options: clusters.enter_context(Dev(*flags, **options))


@pytest.fixture
def console(browser, cluster):
    """Opens the console in a tab, and fails the test if the page reports an error."""
    tab = browser.tab(cluster.console)
    yield tab
    tab.close()
    assert not tab.problems
