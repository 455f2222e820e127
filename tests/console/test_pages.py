"""Tests every page, the queue, an operator action, and the display of text from jobs."""

import re

import pytest

from pages import addresses

SIDEWAYS = "document.documentElement.scrollWidth - document.documentElement.clientWidth"
# Returns the command shown in the dialog, once it includes the reason.
SHOWN = "((text) => text.includes('kernel') && text)(document.querySelector('dialog .command code').textContent)"
# Opens the dialog to stop the jobs of six workers. During that action, another job leases the last worker, and one
# request fails at a proxy. `given` records the leases that the requests target.
MANY = """
import("/console/actions.js").then(({ ask }) => {
  const worker = (id) => ({ name: `pools/default/workers/w-${id}`, state: "STATE_BUSY", lease: { jobId: id, epoch: id } });
  const workers = ["1", "2", "3", "4", "5", "6"].map(worker);
  const send = window.fetch;
  window.given = [];
  window.fetch = (path, options) => {
    if (!path.endsWith("/RetireWorker")) return send(path, options);
    window.given.push(JSON.parse(options.body).epoch);
    workers[5].lease = { jobId: "next", epoch: "7" };
    return Promise.resolve(window.given.length === 1 ? new Response("", { status: 502 }) : new Response("{}"));
  };
  ask("retire", workers, () => ({ free: 0, waiting: 0 }));
})
"""
# Text that appears when a page reads a missing field.
HOLES = re.compile(r"\bundefined\b|\bNaN\b|\[object|Invalid Date")
# A provider whose machines never boot, and which fails once a file exists.
PROVIDER = """#!/bin/sh
if [ -e "$0.fails" ]; then echo '<b>denied</b>' >&2; exit 1; fi
if [ "$GARM_COMMAND" = ListInstances ]; then echo '[]'; else echo '{"name": "new"}'; fi
"""


@pytest.mark.parametrize(("width", "dark"), [pytest.param(1440, False, marks=pytest.mark.sample), (375, True)])
@pytest.mark.usefixtures("activity")
def test_every_page_stands(cluster, console, width, dark):
    cluster.run("run", "--pool", "default", "--wait-clean", "--", "true")
    console.looks(width, 900, dark=dark)
    for name, page in addresses(cluster).items():
        console.go(page)
        console.shows("Live")
        assert not HOLES.search(console.text()), (name, console.text())
        assert console.run(SIDEWAYS) <= 0, name


def test_a_job_that_can_never_start_is_told_until_a_worker_joins(cluster, console):
    job = cluster.job("needs-a-gpu", "true", selector="gpu=h100")
    console.go("#/pools/default")
    console.shows("No worker of this pool has gpu=h100. Unless one joins, the job can never start.")
    cluster.agent("gpu-1", gpu="h100", os="linux")
    console.shows("No jobs are waiting")
    assert job.wait(30) == 0
    console.shows("gpu-1")


def test_a_pool_without_workers_is_out_of_them(cluster, console):
    cluster.run("pool", "create", "empty", "--set", "hosts.max_wait=1s")
    job = cluster.job("any-will-do", "true", pool="empty")
    console.go("#/")
    console.shows("empty is out of workers.")
    console.shows("any-will-do waits for a worker, and empty has none in service.")
    job.terminate()
    job.wait(30)
    console.hides("empty is out of workers.")
    cluster.run("pool", "delete", "empty")


def test_heading_lists_the_pools_that_are_out_of_workers(cluster, console):
    console.go("#/")
    for pool, subject in [
        ("arm", "arm is"),
        ("gpu", "arm and gpu are"),
        ("mac", "arm, gpu and mac are"),
        ("x86", "arm, gpu and 2 other pools are"),
    ]:
        cluster.run("pool", "create", pool, "--set", "hosts.max_wait=1s")
        cluster.job(f"build-{pool}", "true", pool=pool)
        console.shows(f"{subject} out of workers.")


def test_failed_hook_is_named_and_its_pool_is_out_of_workers(new_cluster, browser):
    cluster = new_cluster()
    settings = [
        "cleaning.attempts=1",
        "cleaning.hooks.clean.command=['sh', '-c', 'echo no such device; exit 1']",
        "health.probes=[{name = 'nhc', exec = {command = ['true']}}]",
    ]
    cluster.run("pool", "create", "broken", *(f"--set={setting}" for setting in settings))
    cluster.agent("b-1", pool="broken")
    cluster.until("broken/b-1", "MAINTENANCE")

    console = browser.tab(cluster.console)
    console.go("#/")
    console.shows("broken is out of workers.")
    console.go("#/workers/broken/b-1")
    console.shows("step clean failed")
    console.shows("no such device")
    assert "nhc failed" not in console.text()

    console.close()
    assert not console.problems


def test_low_disk_and_passed_checks_are_described_in_plain_words(new_cluster, browser):
    cluster = new_cluster()
    cluster.run("pool", "create", "small")
    cluster.agent("s-1", pool="small")
    cluster.run("run", "--pool", "small", "--wait-clean", "--", "true")
    cluster.run("pool", "update", "small", "--set", "health.disk_free_bytes=900TiB")
    cluster.run("worker", "resume", "small/s-1")
    cluster.until("small/s-1", "MAINTENANCE")

    console = browser.tab(cluster.console)
    console.go("#/workers/small/s-1")
    console.shows("wanted at least 900 TiB")
    console.shows("fix it on the host")
    console.shows("the job's directories")
    console.go("#/cluster")
    console.shows("Clocks agree")

    console.close()
    assert not console.problems


def plain(worker):
    """Returns the effect of an operator action on a worker, without its actor and time."""
    cordon = {key: worker.get("cordon", {}).get(key) for key in ("reason", "then")}
    return worker["state"], cordon, worker.get("maintenance", {}).get("reason")


@pytest.mark.sample
def test_an_order_is_what_its_command_says(cluster, console):
    console.go("#/workers/default/w-3")
    console.click("button", "Drain")
    console.shows("Nobody holds it, so nothing is interrupted.")
    console.click("dialog label", "Maintenance")
    console.give_name("bob")
    console.click("dialog label", "Reason")
    console.type("kernel's update")
    command = console.until(SHOWN)
    assert "worker drain default/w-3 " in command
    console.click("dialog button[type=submit]")
    ordered = cluster.until("default/w-3", "MAINTENANCE")
    console.shows("(kernel's update). It waits for an operator.")
    cluster.shell(command.replace("w-3", "w-4"))
    assert plain(cluster.until("default/w-4", "MAINTENANCE")) == plain(ordered)
    for order in ("Resume", "Uncordon"):
        console.click("main button", order)
        console.click("dialog button[type=submit]", order)
        console.shows("Removed: ")
        console.click("dialog button", "Close")
        cluster.run("worker", order.lower(), "default/w-4", "--actor", "bob")
        cluster.until("default/w-4", "READY" if order == "Resume" else "AVAILABLE")
        cluster.until("default/w-3", "READY" if order == "Resume" else "AVAILABLE")


def test_an_order_to_many_stops_only_the_jobs_that_were_shown(console):
    console.go("#/")
    console.run(f"{MANY}.then(() => null)")
    console.click("dialog label", "Now")
    console.give_name("bob")
    console.click("dialog button[type=submit]")
    console.until("!document.querySelector('dialog')")
    assert sorted(console.run("window.given")) == ["1", "1", "2", "3", "4", "5", "6"]


@pytest.mark.sample
def test_words_of_jobs_stay_words(cluster, console):
    name = "<img src=x onerror=alert(1)>\u202e" + "long" * 20
    job = cluster.job(name, "sleep", "60", selector="os=linux,!gpu")
    console.looks(375, 800, dark=False)
    console.go("#/pools/default?state=busy")
    console.shows("<img src=x onerror=alert(1)>")
    held = console.until("document.querySelector('.rows a')?.getAttribute('href')")
    console.run("document.querySelector('canvas.grid').focus()")
    console.press("End")
    console.until("document.querySelector('.pool .reading').textContent.includes('onerror')")
    assert "\u202e" not in console.text()
    console.go(held)
    console.shows("Held by <img src=x onerror=alert(1)>")
    assert "\u202e" not in console.text()
    assert console.run("document.querySelectorAll('main img').length") == 0
    titles = console.run("[...document.querySelectorAll('[title]')].map((one) => one.title).join('')")
    assert "onerror" in titles
    assert "\u202e" not in titles
    assert console.run(SIDEWAYS) <= 0
    job.terminate()
    job.wait(30)


def test_an_address_that_was_cut_off_is_not_tried_for_ever(console):
    console.go("#/workers/default/w-1%2")
    assert "Retrying" not in console.text()
    assert "There is no such page" in console.text()


def test_plain_text_is_not_called_encrypted(console):
    console.go("#/cluster")
    console.shows("Not encrypted")
    assert "Connections encrypted" not in console.text()
    assert "Certificates" not in console.text()


def test_the_map_opens_workers_as_links_do(console):
    console.go("#/pools/default").shows("w-1")
    console.run("window.open = (page) => { window.opened = page }")
    box = console.until("document.querySelector('canvas.grid')?.getClientRects()[0]?.toJSON()")
    where = {"x": box["x"] + 12, "y": box["y"] + 12, "clickCount": 1}
    for how in ({"button": "middle"}, {"button": "left", "modifiers": 2}):
        console.run("window.opened = ''")
        for kind in ("mousePressed", "mouseReleased"):
            console.call("Input.dispatchMouseEvent", type=kind, **where, **how)
        console.until("window.opened && window.opened === document.querySelector('.rows a').getAttribute('href')")
    assert console.run("location.hash") == "#/pools/default"


def test_browsers_that_translate_leave_commands_alone(console):
    console.go("#/cluster")
    assert console.run("[...document.querySelectorAll('code')].every((code) => !code.translate)")


def test_reserved_and_lease_only_workers_are_described(browser, new_cluster):
    cluster = new_cluster(workers=0)
    cluster.run("pool", "create", "db", "--set", "hosts.max_wait=1s")
    settings = (
        f"endpoints = {cluster.endpoints}\nstate_dir = '{cluster.directory}/db'\nlisten = '127.0.0.1:0'\ncommands = false\n"
        "[[workers]]\npool = 'db'\nname = 'db'\ncount = 2\n"
    )
    cluster.start("agent", "--config", cluster.file("db.toml", settings))
    acquire = ("acquire", "--pool", "db", "--wait", "5m")
    cluster.run(*acquire, "--job", "holder", "--ttl", "5m", "--lease-file", cluster.directory / "lease")
    cluster.start(*acquire, "--job", "pair", "--count", "2", "--", "true")
    console = browser.tab(cluster.console)
    try:
        console.go("#/")
        console.shows("db has too few workers.")
        cluster.start(*acquire, "--job", "single", "--", "true")
        console.go("#/jobs")
        console.shows("The free workers are reserved for a job that needs several.")
        console.click("main a", "holder")
        console.shows("It runs no commands, so there is no output or shell.")
        console.hides("remuda shell")
    finally:
        console.close()


def test_managed_hosts_and_their_providers_errors_are_shown(browser, new_cluster, tmp_path):
    cluster = new_cluster("--secure", workers=0)
    provider = tmp_path / "provider"
    provider.write_text(PROVIDER)
    provider.chmod(0o755)
    cluster.run("pool", "update", "default", "--set", "hosts.max=2")
    cluster.start("hosts", "serve", "--pool", "default", "--provider", provider, "--interval", "100ms")
    cluster.job("first", "true")
    tab = browser.tab(cluster.console)
    try:
        tab.go("#/sign-in?token=" + (cluster.directory / "dev/admin.token").read_text().strip()).shows("Sign out")
        tab.go("#/pools/default").shows("1 host is starting for it.")
        tab.shows("1 of at most 2, 0 running")
        (tmp_path / "provider.fails").touch()
        tab.shows("cannot list machines: <b>denied</b>")
        assert not HOLES.search(tab.text())
    finally:
        tab.close()
