"""What the tests of runners need: clusters of `remuda dev`, and Gitea.

REMUDA_TEST_EXECUTABLE names the `remuda`. Without Gitea its tests are skipped, except in CI.
"""

import os
import shutil
import tempfile
from pathlib import Path

import pytest

from farm import TOOLS, Farm
from gitea import Gitea


@pytest.fixture
def folder():
    # Not pytest's own, which nobody else may pass through, and which stays.
    path = Path(tempfile.mkdtemp(prefix="remuda-runners-"))
    path.chmod(0o755)
    yield path
    shutil.rmtree(path)


@pytest.fixture
def new_farm(folder, monkeypatch):
    # `remuda dev` would pass this on to jobs, where it would replace the default that the tests check.
    monkeypatch.delenv("NODE_EXTRA_CA_CERTS", raising=False)
    started = []

    def start(*flags, replicas=1, workers=2):
        sizes = ["--replicas", str(replicas), "--workers", str(workers)]
        started.append(Farm(os.environ["REMUDA_TEST_EXECUTABLE"], folder / f"farm-{len(started)}", *sizes, *flags))
        return started[-1]

    yield start
    for farm in started:
        print(farm.logs())
        for process in farm.started:
            if "runners" in process.args:
                process.kill()
        farm.close()


@pytest.fixture
def farm(new_farm):
    return new_farm()


@pytest.fixture
def new_gitea(folder):
    if not (TOOLS / "gitea").exists() and not os.environ.get("CI"):
        pytest.skip("there is no Gitea")
    started = []

    def start(farm, **how):
        started.append(Gitea(folder / f"gitea-{len(started)}", next(farm.ports), **how))
        return started[-1]

    yield start
    for gitea in started:
        gitea.close()


@pytest.fixture
def gitea(new_gitea, farm):
    return new_gitea(farm)
