"""Tests the console behind proxies, and alongside the consoles of other clusters."""

import json
from contextlib import closing

from browser import Browser
from proxy import Proxy
from remuda_testbed.http import serving

# Limits lists to one worker per page, to exercise pagination without thousands of workers.
SMALL_PAGES = """
const send = window.fetch;
window.fetch = (path, options) =>
  send(path, { ...options, body: options.body.replace('"pageSize":1000', '"pageSize":1') });
"""


def test_below_a_path_of_another_page(cluster, browser):
    with serving(Proxy([cluster.console], path="/tools/remuda/")) as proxy:
        tab = browser.tab(proxy.address.removesuffix("/")).go("")
        tab.shows("Live")
        tab.go("/#/workers/default/w-1")
        tab.click("main button", "Cordon")
        tab.give_name("bob")
        tab.click("dialog button", "Cordon")
        tab.shows("cordoned by bob")
        tab.click("main button", "Uncordon")
        tab.click("dialog button", "Uncordon")
        tab.shows("Ready for a job.")
        tab.address = proxy.address.removesuffix("console/")
        tab.go("").shows("Live")
        assert not tab.problems
        tab.close()


def test_a_proxy_that_passes_the_name_without_its_port(cluster, browser):
    with serving(Proxy([cluster.console], host=lambda host: host.split(":")[0])) as proxy:
        tab = browser.tab(proxy.address).go("#/pools/default")
        tab.shows("w-1")
        tab.shows("Live")
        tab.close()


def test_several_replicas_behind_one_address(cluster, browser):
    """Only the replica that started a listing can serve its next page."""
    with serving(Proxy(cluster.consoles)) as proxy:
        tab = browser.tab(proxy.address)
        tab.call("Page.addScriptToEvaluateOnNewDocument", source=SMALL_PAGES)
        # Other tests may have added workers.
        workers = json.loads(cluster.run("worker", "list", "--pool", "default", "-o", "json"))["workers"]
        assert len(workers) >= 4
        tab.go("#/pools/default").shows(f"{len(workers)} workers")
        tab.close()


def test_a_proxy_that_holds_answers_back_until_they_end(cluster, browser):
    """A stream never ends, so a buffering proxy never forwards it."""
    with serving(Proxy([cluster.console], holds=True)) as proxy:
        tab = browser.tab(proxy.address).go("#/workers/default/w-2")
        tab.until("document.querySelector('.actions [data-verb=cordon]:not([aria-disabled])') !== null", 60)
        for order, shown in (("cordon", "cordoned by"), ("uncordon", "Ready for a job.")):
            cluster.run("worker", order, "default/w-2")
            tab.shows(shown)
        assert "does not answer" not in tab.text()
        tab.close()


def test_a_laptop_that_wakes_in_another_network(cluster, browser):
    """The laptop's old connections stop working without being closed."""
    with serving(Proxy([cluster.console])) as proxy:
        tab = browser.tab(proxy.address).go("#/workers/default/w-2")
        tab.shows("Live")
        proxy.network += 1
        cluster.run("worker", "cordon", "default/w-2")
        tab.shows("cordoned by", 30)
        cluster.run("worker", "uncordon", "default/w-2")
        tab.shows("Ready for a job.")
        tab.shows("Live")
        tab.close()


def test_a_login_before_the_replica_that_runs_out(cluster, browser):
    with serving(Proxy([cluster.console])) as proxy:
        tab = browser.tab(proxy.address)
        # As if the page had been open for an hour.
        tab.call("Page.addScriptToEvaluateOnNewDocument", source="performance.now = () => 3_600_000")
        tab.go("#/workers/default/w-2").shows("Live")
        proxy.closed.set()
        # The page may already be navigating to the login page.
        tab.until("location.href.startsWith('chrome-error:') || (location.hash = '#/cluster')")
        # The whole tab navigates to the login page, which is unreachable.
        tab.until("location.href.startsWith('chrome-error:')")
        proxy.closed.clear()
        tab.close()


def test_replicas_of_two_releases_behind_one_address(cluster, browser):
    """During an upgrade, a page may load incompatible files from both releases."""
    with serving(Proxy([cluster.console])) as proxy:
        proxy.lacks = "/why.js"
        tab = browser.tab(proxy.address)
        tab.call("Page.navigate", url=tab.address)
        tab.shows("Retrying.")
        proxy.lacks = None
        tab.shows("Live")
        tab.close()


def test_two_clusters_on_one_machine(new_cluster, browser, tmp_path):
    """Browsers send a host's cookies to all of its ports."""
    tabs = []
    for name in ("ann", "bob"):
        cluster = new_cluster("--secure", workers=1)
        token = cluster.run("account", "create", name, "--role", "viewer").strip()
        tab = browser.tab(cluster.console).go("")
        tab.click("main input[name=token]")
        tab.type(token)
        # Password managers use this name to tell tokens apart.
        assert tab.run("document.querySelector('input[autocomplete=username]').value") == name
        tab.click("main button", "Sign in")
        tab.shows(f"Sign out accounts/{name}")
        tabs.append(tab)
    for tab, name in zip(tabs, ("ann", "bob"), strict=True):
        tab.go("#/pools/-").shows(f"Sign out accounts/{name}")
    # Any other site on this host may set a cookie.
    tabs[1].run("document.cookie = 'name=Jürgen; Path=/'")
    # Signing out of one cluster must not sign the user out of the other.
    tabs[0].click("footer button", "Sign out")
    tabs[0].shows("Enter your account's access token")
    tabs[1].go("#/cluster").shows("Sign out accounts/bob")
    for tab in tabs:
        tab.close()
    a_browser_that_blocks_cookies_is_told_so(cluster, token, tmp_path / "blocking")


def a_browser_that_blocks_cookies_is_told_so(cluster, token, profile):
    (profile / "Default").mkdir(parents=True)
    settings = {"profile": {"default_content_setting_values": {"cookies": 2}}}
    (profile / "Default/Preferences").write_text(json.dumps(settings))
    with closing(Browser("chromium", profile)) as browser:
        tab = browser.tab(cluster.console).go("")
        tab.click("main input[name=token]")
        tab.type(token)
        tab.click("main button", "Sign in")
        tab.shows("This browser blocks cookies")
