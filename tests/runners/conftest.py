"""Fixtures for the runner tests: `remuda dev` clusters and Gitea.

REMUDA_TEST_EXECUTABLE is the path of `remuda`. Without Gitea its tests are skipped, except in CI.
"""

from contextlib import ExitStack

import pytest

from farm import Farm
from gitea import Gitea


@pytest.fixture
def new_farm(monkeypatch):
    # `remuda dev` would pass this on to jobs, where it would replace the default that the tests check.
    monkeypatch.delenv("NODE_EXTRA_CA_CERTS", raising=False)
    with ExitStack() as farms:
        yield lambda *flags, **options: farms.enter_context(Farm(*flags, **options))


@pytest.fixture
def farm(new_farm):
    return new_farm()


@pytest.fixture
def gitea(farm):
    return Gitea(farm)
