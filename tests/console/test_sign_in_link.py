"""Tests of the sign-in link that `remuda dev` prints in a terminal."""

import os
import pty
import re
import select
import time

import pytest

from remuda_testbed import Machine

STARTUP_SECONDS = 90


@pytest.fixture
def dev():
    """Runs `remuda dev` in a terminal, and returns its console link and a function that runs commands against it."""
    terminal, other_end = pty.openpty()
    flags = ["--base-port", "0", "--replicas", "1", "--workers", "1", "--root", "off", "--tools", "off"]
    streams = dict.fromkeys(["stdin", "stdout", "stderr"], other_end)
    with Machine() as machine:
        machine.spawn("dev", machine.executable, "dev", "--data-dir", "dev", *flags, **streams)
        printed, deadline = "", time.monotonic() + STARTUP_SECONDS
        while "echo hello" not in printed:
            assert select.select([terminal], [], [], max(0, deadline - time.monotonic()))[0], printed
            printed += os.read(terminal, 4096).decode()

        endpoints = re.search(r"export REMUDA_ENDPOINTS=(\S+)", printed)[1]
        machine.environment |= {"REMUDA_ENDPOINTS": endpoints, "XDG_STATE_HOME": str(machine.directory / "state")}
        yield re.search(r"Console: (\S+)", printed)[1], machine.run
    os.close(terminal)
    os.close(other_end)


@pytest.mark.sample
def test_only_the_printed_link_shows_job_output(browser, dev, tmp_path):
    link, run = dev
    console, _, fragment = link.partition("#")
    run("run", "--job", "build-1", "--", "sh", "-c", "echo $((6 * 7)) tests passed")
    tab = browser.tab(console)
    try:
        tab.go("#/jobs").click("main a", "build-1")
        tab.shows("Sign in to see the output")

        tab.go(f"#{fragment}").shows("Sign out accounts/dev")
        assert "token" not in tab.run("location.href")
        tab.click("main a", "build-1")
        tab.shows("42 tests passed")

        # Without accounts, anyone can replace the account. The new token must not open any job.
        run("account", "remove", "dev")
        run("account", "create", "dev", "--role", "admin", "--out", tmp_path / "token")
        tab.go(f"#{fragment}").shows("This link does not work")
        tab.go(f"#/sign-in?token={(tmp_path / 'token').read_text().strip()}").shows("Sign out accounts/dev")
        tab.click("main a", "build-1")
        tab.shows("without accounts, only the client that started a job can access it")
        assert "42 tests passed" not in tab.text()
    finally:
        tab.close()
