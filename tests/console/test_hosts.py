"""Tests that the console's actions on a host are those of `--host`, and leave a colleague's orders in force."""

from contextlib import closing

import pytest

# The workers of the host `build-7`. They belong to two agents and two pools.
WORKERS = ["default/a-1", "default/a-2", "other/b-1"]
ANNS_ORDER = ("KIND_MAINTENANCE", "ann", "")
COMMAND = "document.querySelector('dialog .command code').textContent"
# Makes `build-7` appear as a managed host that is leaving, without a provider that could create it.
MANAGED_HOST = """
const send = window.fetch;
const hosts = [{ name: "build-7", state: "STATE_DRAINING", agent: "one-of-its-agents" }];
window.fetch = async (path, options) =>
  path.endsWith("/ListHosts") ? Response.json({ hosts, settings: { max: 1 } }) : await send(path, options);
"""
# Records the requests for Maintenance in `sent`, and delays them until the test calls `proceed`.
DELAYED_ORDERS = """
const send = window.fetch;
const { promise, resolve } = Promise.withResolvers();
Object.assign(window, { sent: [], proceed: resolve });
window.fetch = async (path, options) => {
  if (path.endsWith("/SetMaintenance")) window.sent.push(JSON.parse(options.body)) && await promise;
  return send(path, options);
};
"""


@pytest.fixture
def cluster(new_cluster):
    """Starts the host `build-7`, on which Ann keeps one worker out of service, and a host with a similar name."""
    cluster = new_cluster(workers=0)
    cluster.run("pool", "create", "other")
    cluster.agent("a-1", "a-2", host="build-7")
    cluster.second_agent = cluster.agent("b-1", pool="other", host="build-7")
    cluster.agent("c-1", host="build-70")
    for worker in (*WORKERS, "default/c-1"):
        cluster.until(worker, "AVAILABLE")
    cluster.run("worker", "maintenance", "default/a-1", "--actor", "ann", "--reason", "<b>bad disk</b>")
    return cluster


def orders(cluster):
    """Returns the kind, actor and selection of each order, for the workers that have any."""
    found = {}
    for worker in cluster.query("worker", "list")["workers"]:
        name = worker["name"].removeprefix("pools/").replace("/workers/", "/")
        for order in worker.get("obligations", []):
            if order.get("actor"):
                found.setdefault(name, set()).add((order["kind"], order["actor"], order["source"].get("selection", "")))
    return found


def confirm(console, label):
    console.click("dialog button[type=submit]:enabled", label)


def choose_owner(console, actor):
    console.run("document.querySelector('dialog select').focus()")
    console.press(actor[0])
    console.shows(f"that {actor} has given")


def from_job_page(console):
    console.go("#/jobs").click("main a", "compile")
    console.click("main dd a", "host build-7")


def from_worker_page(console):
    console.go("#/workers/other/b-1").click("main a", "host build-7")


def from_finder(console):
    console.go("#/").press("/")
    console.type("build-7")
    names = console.until("[...document.querySelectorAll('.finder li b')].map((name) => name.textContent).join()")
    assert names == "build-7,build-70"
    console.press("Enter")


def from_managed_hosts(console):
    console.go("#/pools/other").click("aside a", "build-7")


def from_filter(text):
    def follow(console):
        console.go("#/pools/-").click("main input[type=search]")
        console.type(text)

    return follow


@pytest.mark.sample
def test_every_link_to_a_host_takes_all_of_it_out_and_spares_a_colleagues_order(cluster, console):
    cluster.run("run", "--pool", "other", "--job", "compile", "--wait-clean", "--", "true")
    cluster.run("pool", "update", "other", "--set", "hosts.max=1")
    console.call("Page.addScriptToEvaluateOnNewDocument", source=MANAGED_HOST)
    bobs_order = ("KIND_MAINTENANCE", "bob", "host=build-7")
    filters = [from_filter("build-7"), from_filter("host=build-7")]

    for follow in (from_job_page, from_worker_page, from_finder, from_managed_hosts, *filters):
        follow(console)
        console.shows("remuda worker list")
        console.click("main button", "Maintenance…")
        # The browser remembers the name for the later rounds.
        if follow is from_job_page:
            console.give_name("bob")
        assert console.run(COMMAND) == "remuda worker maintenance --host build-7 --actor bob"
        confirm(console, "Maintenance")
        console.until("!document.querySelector('dialog')")
        assert orders(cluster) == {worker: {bobs_order} for worker in WORKERS} | {WORKERS[0]: {ANNS_ORDER, bobs_order}}

        console.click("main button", "Resume…")
        assert console.run(COMMAND) == "remuda worker resume --host build-7 --actor bob"
        confirm(console, "Resume")
        console.shows(f"Removed: Maintenance of host=build-7 by bob ({', '.join(WORKERS)})")
        console.shows("Still kept out by: Maintenance by ann: <b>bad disk</b> (default/a-1)")
        assert orders(cluster) == {WORKERS[0]: {ANNS_ORDER}}
        for worker in WORKERS[1:]:
            cluster.until(worker, "AVAILABLE")

    # Repeating the undo changes nothing. Only choosing Ann ends her order.
    confirm(console, "Resume")
    console.shows("Nothing was removed.")
    console.shows("OTHERS_ORDERS")
    assert orders(cluster) == {WORKERS[0]: {ANNS_ORDER}}
    choose_owner(console, "ann")
    assert console.run(COMMAND) == "remuda worker resume --host build-7 --actor ann"
    confirm(console, "Resume")
    console.shows("Removed: Maintenance by ann")
    cluster.until(WORKERS[0], "AVAILABLE")


def test_each_person_gives_a_name_and_ends_only_their_own_cordon(cluster, console):
    console.go("#/workers/default/a-2").run("localStorage.clear()")
    console.click("main button", "Cordon…")
    confirm(console, "Cordon")
    assert console.run("document.activeElement.matches('[name=actor]:invalid')")

    for name in ("-<i>o'hara</i>", "bob"):
        console.give_name(name)
        # The command that the dialog shows repeats the order, and adds no second one.
        command = console.run(COMMAND)
        confirm(console, "Cordon")
        console.until("!document.querySelector('dialog')")
        cluster.shell(command)
        console.click("main button", "Cordon…")
    console.press("Escape")

    console.click("main button", "Uncordon…")
    confirm(console, "Uncordon")
    console.shows("Removed: Cordon by bob")
    console.shows("Still kept out by: Cordon by -<i>o'hara</i>")
    assert orders(cluster)["default/a-2"] == {("KIND_CORDON", "-<i>o'hara</i>", "")}


def test_an_order_in_one_pool_reaches_a_new_worker_but_not_its_job(cluster, console):
    cluster.job("seen", "sleep", "600", selector="host=build-7")
    epoch = cluster.until("default/a-2", "BUSY")["lease"]["epoch"]
    console.go("#/pools/default?labels=build-7").run(DELAYED_ORDERS)
    console.click("main button", "Maintenance…")
    console.click("dialog label", "Now")
    console.give_name("bob")
    assert console.run(COMMAND) == "remuda worker maintenance --host build-7 --pool default --now --actor bob"
    confirm(console, "Maintenance")
    console.until("window.sent.length === 2")

    cluster.agent("new-1", host="build-7", age="new")
    cluster.job("unseen", "sleep", "600", selector="age=new")
    cluster.until("default/new-1", "BUSY")
    console.run("window.proceed()")
    console.until("!document.querySelector('dialog')")

    sent = console.run("window.sent")
    stops = {request["name"].split("/")[-1]: (request.get("now"), request.get("epoch")) for request in sent}
    assert stops == {"a-1": (None, None), "a-2": (True, epoch), "new-1": (None, None)}
    source = {"kind": "KIND_SELECTION", "selection": "host=build-7", "pool": "default"}
    assert all(request["source"] == source for request in sent)
    cluster.until("default/a-2", "MAINTENANCE")
    assert set(orders(cluster)) == {"default/a-1", "default/a-2", "default/new-1"}
    assert cluster.until("default/new-1", "BUSY")["lease"]["jobId"] == "unseen"


def test_an_order_covers_a_lost_worker_and_skips_a_retired_one(cluster, console):
    cluster.run("worker", "retire", "default/a-2", "--actor", "ann")
    cluster.second_agent.kill()
    cluster.until("other/b-1", "LOST")
    console.go("#/").click("main a", "See the host")
    console.shows("For host build-7:")

    console.click("main button", "Cordon…")
    console.give_name("bob")
    confirm(console, "Cordon")
    console.shows("Done for 2 workers.")
    console.shows("Skipped: default/a-2")
    assert orders(cluster)["other/b-1"] == {("KIND_CORDON", "bob", "host=build-7")}
    console.click("dialog button", "Close")

    console.click("main button", "Uncordon…")
    confirm(console, "Uncordon")
    console.shows("Removed: Cordon of host=build-7 by bob (default/a-1, other/b-1)")
    assert "Failed" not in console.text()
    assert "other/b-1" not in orders(cluster)


def test_signed_in_operators_are_not_asked_for_a_name(browser, new_cluster):
    cluster = new_cluster("--secure", workers=1)
    cluster.until("default/w-1", "AVAILABLE")
    for name in ("ann", "bob"):
        cluster.run("account", "create", name, "--role", "operator", "--out", cluster.directory / name)
    cluster.run("--token-file", cluster.directory / "ann", "worker", "cordon", "default/w-1", "--actor", "console")

    with closing(browser.tab(cluster.console)) as console:
        console.go("#/sign-in?token=" + (cluster.directory / "bob").read_text().strip()).shows("Sign out")
        console.go("#/workers/default/w-1").click("main button", "Cordon…")
        assert "Your name" not in console.text()
        confirm(console, "Cordon")
        console.shows("Cordon by accounts/bob (console)")

        console.click("main button", "Uncordon…")
        owners = console.run("[...document.querySelectorAll('dialog option')].map((option) => option.text)")
        assert owners == ["My own", "accounts/ann (console)"]
        confirm(console, "Uncordon")
        console.shows("Still kept out by: Cordon by accounts/ann (console)")
        choose_owner(console, "accounts/ann (console)")
        confirm(console, "Uncordon")
        cluster.until("default/w-1", "AVAILABLE")
    assert not console.problems
