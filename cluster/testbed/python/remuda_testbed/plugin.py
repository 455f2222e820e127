"""The pytest plugin that each suite loads in its `pyproject.toml`."""

from collections.abc import Generator
from tempfile import TemporaryDirectory

import pytest

from .machine import log_directories, log_tails


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    """Give this run its own directory for `tmp_path`. By default, concurrent runs all prune the same one."""
    if not config.option.basetemp:
        directory = TemporaryDirectory(prefix="remuda-pytest-", ignore_cleanup_errors=True)
        config.add_cleanup(directory.cleanup)
        config.option.basetemp = f"{directory.name}/tmp"


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Add the logs of the running clusters to the report of a failed test."""
    report = yield
    if report.failed:
        report.sections += [("Cluster logs", log_tails(directory)) for directory in log_directories]
    return report
