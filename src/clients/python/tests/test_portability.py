"""Tests that the package works without the functions that Python lacks on Windows, by removing them on Linux."""

import ntpath
import subprocess
import sys
from pathlib import Path

import pytest

from remuda import _files


def run_without_posix(*args: Path) -> str:
    program = Path(__file__).with_name("without_posix.py")
    done = subprocess.run([sys.executable, program, *args], capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_the_package_can_be_imported() -> None:
    run_without_posix()


@pytest.mark.usefixtures("cluster")
def test_commands_copies_and_signals_work(tmp_path: Path) -> None:
    assert run_without_posix(tmp_path).endswith("pipe: is a named pipe, which this system does not support\n")


def test_a_downloaded_name_cannot_be_a_windows_path(monkeypatch: pytest.MonkeyPatch) -> None:
    names = ["plain", "..\\up", "C:drive", "a/b", "a/", ".."]
    assert list(filter(_files._is_plain_name, names)) == ["plain", "..\\up", "C:drive"]
    monkeypatch.setattr(_files, "basename", ntpath.basename)
    assert list(filter(_files._is_plain_name, names)) == ["plain"]
