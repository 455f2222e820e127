"""A test suite whose tests connect repeatedly, and record whether they see the rows of other tests."""

import pathlib
import subprocess
import time
import uuid

import pytest


@pytest.mark.parametrize("number", range(24))
def test_sees_only_its_own_rows(database_url, number):
    name = uuid.uuid4().hex
    for count in range(1, 4):
        sql = ["-c", f"INSERT INTO orders VALUES ('{name}')", "-c", "TABLE orders"]
        rows = subprocess.run(["psql", "-qAt", database_url, *sql], capture_output=True, text=True).stdout.split()
        with open(pathlib.Path.home() / "seen", "a") as seen:
            print("own" if rows == [name] * count else f"wrong {rows}", file=seen)
        time.sleep(0.5)
