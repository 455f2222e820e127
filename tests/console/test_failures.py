"""Tests how the console shows failed workers, the jobs that broke them, and jobs that are still waiting."""

import json

from test_pages import SIDEWAYS

# A pool whose cleaning fails while a file exists.
SETTINGS = """
[[pool]]
name = "guarded"
[pool.maintenance]
retry_after = "1s"
[pool.cleaning]
attempts = 1
[pool.cleaning.hooks.clean]
command = ["test", "!", "-e", {}]
"""
# Finds the cells of the events table whose text overflows.
CUT = """
[...document.querySelectorAll('.c-time, .c-event')].filter((cell) => cell.scrollWidth > cell.clientWidth)
  .map((cell) => cell.textContent)
"""
WIDE = "document.documentElement.style.setProperty('--sans', 'DejaVu Sans, Verdana, sans-serif')"


def test_what_never_heals_by_itself_needs_attention(cluster, console):
    guarded = cluster.directory / "guarded"
    guarded.mkdir()
    settings = SETTINGS.format(json.dumps(str(guarded / "left")))
    cluster.run("pool", "apply", "-f", cluster.file("guarded.toml", settings))
    cluster.agent("g-1", pool="guarded", host="build-host-7")
    cluster.until("guarded/g-1", "AVAILABLE")
    # Simulate a job that changes the host as root.
    job = cluster.job("changes-the-host", "sleep", "600", pool="guarded")
    cluster.until("guarded/g-1", "BUSY")
    (guarded / "left").touch()
    job.terminate()
    job.wait(60)
    console.go("#/workers/guarded/g-1")
    console.shows("times in the same way. Fix the problem on the host, then resume it.", 60)
    console.shows("host build-host-7")
    console.go("#/events?all&pool=guarded")
    console.shows("step clean failed")
    console.shows("failed: cleaning failed: clean")
    assert "CleaningFailed" not in console.text()
    # Logs and commands use UTC, so a displayed time must state its zone.
    assert "UTC" in console.run("document.querySelector('.c-time time').title")
    console.run(WIDE)
    assert console.run(CUT) == []
    console.press("/")
    console.type("build-host")
    console.until("document.querySelector('.finder li b')?.textContent === 'build-host-7'")
    console.press("Escape")
    console.looks(375, 900, dark=False)
    console.run(WIDE)
    assert console.run(CUT) == []
    assert console.run(SIDEWAYS) <= 0


def test_a_wait_that_has_not_ended_is_in_the_chart(cluster, console):
    job = cluster.job("waits-on", "true", selector="gpu=none")
    console.go("#/")
    console.shows("waits-on waits for gpu=none")
    # A new cluster may not have a full minute of statistics yet.
    console.until("!/none median/.test(document.querySelector('.charts .reading')?.innerText ?? 'none median')", 90)
    job.terminate()
    job.wait(30)
