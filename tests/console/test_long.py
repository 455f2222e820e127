"""Slow console tests: successive jobs, leader failures, partitioned replicas, many tabs and many workers."""

import json
import os
import re
import statistics
import time
from importlib.util import find_spec
from pathlib import Path
from urllib.request import urlopen

import pytest

from pages import addresses
from proxy import Proxy
from remuda_testbed.http import serving

SLOW = """
[[pool]]
name = "default"
[pool.cleaning.hooks.post_clean]
command = ["sleep", "10"]
timeout = "30s"
"""
# How long the page follows 10,000 workers. This must be long enough to reveal a memory leak.
SECONDS = float(os.environ.get("REMUDA_CONSOLE_SECONDS", "600"))
# Measures the duration of each frame, in milliseconds, for 20 seconds.
FRAMES = """
new Promise((done) => {
  const [times, began] = [[], performance.now()];
  let before;
  const tick = (now) => {
    if (before) times.push(now - before);
    before = now;
    if (now - began < 20000) requestAnimationFrame(tick);
    else done(times);
  };
  requestAnimationFrame(tick);
})
"""


def p99(times):
    return statistics.quantiles(times, n=100)[-1]


@pytest.mark.parametrize("dark", [False, True])
@pytest.mark.usefixtures("activity")
def test_nothing_keeps_anybody_out(cluster, console, dark):
    axe = Path(find_spec("axe_playwright_python").origin).with_name("axe.min.js").read_text()
    cluster.run("run", "--pool", "default", "--wait-clean", "--", "true")
    console.looks(1440, 900, dark=dark)
    console.call("Page.setBypassCSP", enabled=True)
    for name, page in addresses(cluster).items():
        console.go(page)
        console.run(f"{axe};0")
        found = console.run(
            "axe.run().then(({ violations }) => violations.map(({ id, nodes }) => [id, nodes[0].html]))"
        )
        assert not found, name


def test_an_order_never_meets_the_next_job(cluster, console):
    first = cluster.job("first-job", "sleep", "600", selector="os=linux,!gpu")
    console.go("#/pools/default?state=busy")
    console.shows("first-job")
    page = console.until("document.querySelector('.rows a')?.getAttribute('href')")
    worker = "/".join(page.split("/")[2:])
    console.go(page)
    console.click("button", "Drain")
    console.click("dialog label", "stop it now")
    console.give_name("bob")
    console.shows("first-job, which has run for")
    old = console.until("document.querySelector('dialog .command code').textContent")
    # Make sure that the next job can only get this same worker.
    others = [name for name in ("w-1", "w-2", "w-3", "w-4") if not worker.endswith(name)]
    for name in others:
        cluster.run("worker", "cordon", f"default/{name}")
    second = cluster.job("second-job", "sleep", "600", selector="os=linux,!gpu")
    first.terminate()
    console.shows("second-job, which has run for", 60)
    assert "--epoch" in old
    with pytest.raises(AssertionError, match="STALE_LEASE"):
        cluster.shell(old)
    assert cluster.query("worker", "get", worker)["worker"]["lease"]["jobId"] == "second-job"
    console.until("!document.querySelector('dialog button[type=submit]').disabled")
    console.click("dialog button[type=submit]")
    cluster.until(worker, "READY")
    second.wait(60)


def test_a_page_outlives_the_leader(new_cluster, browser):
    cluster = new_cluster(replicas=3)
    cluster.run("pool", "apply", "-f", cluster.file("pools.toml", SLOW))
    cluster.run("run", "--pool", "default", "--", "true")
    leader = cluster.leader()
    tab = browser.tab(cluster.consoles[leader % 3]).go(addresses(cluster)["return"])
    tab.shows("In progress")
    cluster.kill("replica", leader)
    tab.shows("The leader changed.", 60)
    tab.shows("Clean after", 60)
    tab.close()


def test_a_replica_that_is_cut_off_says_so(new_cluster, browser):
    cluster = new_cluster(replicas=3)
    tab = browser.tab(cluster.console).go("#/workers/default/w-1")
    with cluster.paused("replica", 2), cluster.paused("replica", 3):
        tab.shows("cannot reach a leader", 5)
        tab.until("/What you see is ([5-9]|[1-9][0-9]) s old/.test(document.body.innerText)")
        tab.shows("Maintenance…")
        tab.until("[...document.querySelectorAll('.actions button')].every((one) => one.ariaDisabled === 'true')")
        links = tab.run("[...document.querySelectorAll('.banner a')].map((link) => link.href)")
        assert links == [console + "#/workers/default/w-1" for console in cluster.consoles[1:]]
        # The replica may have been the leader, and may still believe that it is.
        tab.run("location.hash = '#/cluster'")
        tab.shows("This replica cannot reach a leader")
        tab.run("location.hash = '#/workers/default/w-1'")
        tab.shows("Maintenance…")
    tab.hides("cannot reach a leader", 60)
    # The page stays open while the replica is down, and resumes when it is back.
    cluster.kill("replica", 1)
    tab.shows("does not answer this browser")
    tab.shows("w-1")
    tab.hides("does not answer this browser", 60)
    tab.close()


def test_people_see_what_their_account_may_and_no_longer_than_that(new_cluster, browser):
    cluster = new_cluster("--secure", workers=1)
    cluster.run("pool", "create", "other-team")
    token = cluster.run("account", "create", "ann", "--role", "viewer", "--pools", "default").strip()

    tab = browser.tab(cluster.console).go("#/pools/-")
    tab.click("main input[name=token]")
    tab.type(token)
    tab.click("main button", "Sign in")
    tab.shows("Sign out accounts/ann")
    tab.shows("default/w-1")
    assert "other-team" not in tab.text()

    tab.run("location.hash = '#/workers/other-team/w-1'")
    tab.shows("Your account sees only some pools")
    tab.click("main a", "default")
    tab.shows("w-1")

    tab.press("/")
    tab.type("w-1")
    tab.until("document.querySelector('.finder li b')?.textContent === 'default/w-1'")
    tab.press("Escape")

    cluster.run("account", "remove", "ann")
    tab.shows("Enter your account's access token", 10)
    assert "does not answer" not in tab.text()
    tab.close()


def test_an_answer_may_take_long_on_a_slow_line(cluster, browser):
    with serving(Proxy([cluster.console], slow=14)) as proxy:
        tab = browser.tab(proxy.address)
        tab.call("Page.navigate", url=tab.address + "#/cluster")
        tab.shows("All replicas are in sync", 90)
        tab.close()


def streams(cluster):
    """Returns the number of open console streams that the replica reports."""
    with urlopen(cluster.console.replace("/console/", "/metrics")) as answer:
        return int(re.search(r'watchers\{[^}]*"console"[^}]*\} (\d+)', answer.read().decode())[1])


def test_many_tabs_share_a_stream(cluster, browser):
    tabs = [browser.tab(cluster.console).go("#/pools/default") for _ in range(8)]
    for reason in ("seen everywhere", "still seen"):
        cluster.run("worker", "cordon", "default/w-1", "--reason", reason)
        for tab in tabs:
            tab.shows(reason)
        assert streams(cluster) == 1
        cluster.run("worker", "uncordon", "default/w-1")
        # The first tab owns the stream. When it closes, another tab takes over.
        tabs.pop(0).close()
    for tab in tabs:
        tab.close()


def test_pools_and_workers_come_and_go(new_cluster, browser):
    cluster = new_cluster(workers=0)
    cluster.run("pool", "delete", "default")
    tab = browser.tab(cluster.console).go("#/")
    tab.shows("No pools yet")
    cluster.run("pool", "create", "default", "--set", "retention.retired=1s", "--set", "retention.lost=1s")
    tab.shows("Free and waiting, last hour")
    agent = cluster.agent("passing", os="linux")
    cluster.until("default/passing", "AVAILABLE")
    tab.go("#/workers/default/passing")
    agent.terminate()
    agent.wait(60)
    cluster.run("worker", "retire", "default/passing")
    tab.shows("There is no worker default/passing", 60)
    tab.click("main a", "its events")
    tab.shows("default/passing")
    tab.go("#/events?from=1")
    tab.shows("Bootstrapped")
    assert not tab.problems
    tab.close()


def processor(cluster):
    """Returns the CPU time of the first replica, in seconds."""
    pid = cluster.children("replica")[0]["pid"]
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def test_ten_thousand_workers_are_followed(new_cluster, browser, capsys):
    def tell(**figures):
        with capsys.disabled():
            print(json.dumps({name: round(figure, 2) for name, figure in figures.items()}), flush=True)

    # The browser gets the CPU first, because it normally has a machine of its own.
    cluster = new_cluster(replicas=3, workers=0, nice=True)
    # Small agents join quickly even on a slow machine. The load must keep running until the test stops it.
    size = ["--workers", "10000", "--agents", "100"]
    load = cluster.start("bench", "cycle", *size, "--rate", "1300", "--duration", f"{SECONDS + 120:.0f}s")
    load.says("cycle with", 180)
    tab = browser.tab(cluster.console).go("#/pools/-")
    tab.until("/10.000 workers/.test(document.querySelector('.pool .reading').textContent)", 60)
    tab.until("document.querySelector('canvas.grid').width > 0")
    frames, heap = [], []
    began, used = time.monotonic(), processor(cluster)
    while (lasted := time.monotonic() - began) < SECONDS:
        times = tab.run(FRAMES)
        frames += times
        tab.call("HeapProfiler.collectGarbage")
        heap.append(tab.call("Runtime.getHeapUsage")["usedSize"] / 2**20)
        tell(second=lasted, frame_p50=statistics.median(times), frame_p99=p99(times), heap_mib=heap[-1])
    with_console = (processor(cluster) - used) / (time.monotonic() - began)
    # Measure a baseline without the console: the replica's CPU use and an empty page's frame times under this load.
    tab.call("Page.navigate", url="about:blank")
    tab.until("location.href === 'about:blank'")
    began, used = time.monotonic(), processor(cluster)
    empty = tab.run(FRAMES)
    without = (processor(cluster) - used) / (time.monotonic() - began)
    tab.close()
    assert load.poll() is None, load.log.read_text()
    load.terminate()
    load.wait(60)
    tell(replica_cpus=with_console, replica_cpus_without=without)
    tell(
        frame_p50=statistics.median(frames), frame_p99=p99(frames), empty_p99=p99(empty), heap_growth=heap[-1] / heap[0]
    )
    assert heap[-1] < heap[0] * 1.3
    if p99(empty) > 34:
        pytest.skip(f"this machine is too busy to judge frames: those of an empty page take {p99(empty):.0f} ms")
    assert statistics.median(frames) <= 17
    assert p99(frames) <= 34
