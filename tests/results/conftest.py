"""The cluster that all tests share."""

import os
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from remuda_testbed.dev import Dev

pytest.register_assert_rewrite("checkouts", "jobs")


@pytest.fixture(scope="session")
def dev() -> Iterator[Dev]:
    with Dev("--root=off", workers=2) as cluster:
        cluster.environment |= {"LC_ALL": "C", "GIT_CONFIG_GLOBAL": os.devnull}
        for name in [name for name in cluster.environment if name.startswith(("MAKE", "MFLAGS"))]:
            del cluster.environment[name]
        yield cluster


@pytest.fixture
def directory(dev: Dev) -> Iterator[Path]:
    """A directory for one test. Its name is unique, and so are the job keys that are derived from it."""
    # A random name may end with an underscore, but a job key may not.
    with TemporaryDirectory(suffix="-test", dir=dev.directory) as name:
        yield Path(name)


@pytest.fixture
def environment(dev: Dev, directory: Path) -> dict[str, str]:
    """The environment of a user who has run no jobs yet."""
    return dev.environment | {"XDG_STATE_HOME": str(directory / "state"), "XDG_CACHE_HOME": str(directory / "cache")}
