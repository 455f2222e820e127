"""Tests how the console shows and ends the wait of a lease-only worker for its former holder."""

from collections.abc import Callable
from contextlib import closing

from browser import Browser
from remuda_testbed import Dev
from test_pages import SIDEWAYS


def test_operator_confirms_that_a_holder_has_stopped(browser: Browser, new_cluster: Callable[..., Dev]) -> None:
    cluster = new_cluster(workers=0)
    settings = f"""
        endpoints = {cluster.endpoints}
        state_dir = '{cluster.directory / "devices"}'
        commands = false
        workers = [{{ pool = 'default', name = 'phone' }}]
    """
    cluster.start("agent", "--config", cluster.file("devices.toml", settings))
    cluster.until("default/phone", "AVAILABLE")
    cluster.run("acquire", "--job", "suite-7", "--ttl", "30m")
    cluster.run("stop", "suite-7")

    with closing(browser.tab(cluster.console)) as console:
        console.go("#/pools/default")
        console.shows("for suite-7 to stop")
        console.go("#/")
        console.shows("default/phone waits until")
        console.click("main a", "See the worker")
        console.until(r"/waits until .*\d\d:\d\d for suite-7 to stop using it/.test(document.body.innerText)")
        assert "Being cleaned" not in console.text()

        console.looks(375, 900, dark=False)
        assert console.run(SIDEWAYS) <= 0
        console.looks(1440, 900, dark=False)

        console.click("main button", "Confirm stopped…")
        console.shows("Warning: Remuda cannot verify this.")
        console.shows("remuda worker confirm-stopped default/phone")
        console.give_name("bob")
        console.click("dialog button", "Confirm stopped")
        console.shows("Ready for a job.")
        console.hides("Confirm stopped…")

        # The agent's host says nothing about the health of the device.
        console.hides("Health at the last return")
        console.click("table.returns a")
        console.shows("Steps of the last attempt")
        assert "Health" not in console.text()

        console.go("#/events")
        console.shows("Stop confirmed")
    assert not console.problems
