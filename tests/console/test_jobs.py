"""Tests the console's job pages, including output that contains markup and control sequences."""

import pytest

from remuda_testbed import until

OUTPUT = "document.querySelector('.output')?.textContent"
SIDEWAYS = "document.documentElement.scrollWidth - document.documentElement.clientWidth"
# Markup, colors, a terminal title, a progress bar, a character split across writes, and a very long line.
ODD = r"""
printf '<img src=x onerror=alert(1)><b>bold</b>\n\033[1;31mred\033[0m\033]0;title\007 plain\n10%%\r50%%\rdone\n\n\303'
until [ -e go ]; do sleep 0.05; done
printf '\244\n'; head -c 300000 /dev/zero | tr '\0' x; echo; echo the end >&2; exit 2
"""


@pytest.fixture
def secure(new_cluster):
    cluster = new_cluster("--secure")
    for name, team in (("ci-bot", "web"), ("alice", "web"), ("bob", "data")):
        cluster.run("account", "create", name, "--role", "client", "--team", team, "--out", cluster.directory / name)
    return cluster


@pytest.fixture
def signed_in(browser, secure):
    """Opens the console, signed in to an account."""
    browser.call("Security.setIgnoreCertificateErrors", ignore=True)
    tabs = []

    def sign_in(name):
        tabs.append(tab := browser.tab(secure.console))
        tab.go("")
        if len(tabs) > 1:
            tab.click("footer button", "Sign out")
        tab.click("input[name=token]")
        tab.type((secure.directory / name).read_text().strip())
        tab.click("main button", "Sign in")
        tab.shows(f"Sign out accounts/{name}")
        return tab

    yield sign_in
    for tab in tabs:
        tab.close()
    browser.call("Security.setIgnoreCertificateErrors", ignore=False)


def detach(cluster, account, job, script):
    cluster.run("--token-file", cluster.directory / account, "run", "-d", "--job", job, "--", "sh", "-c", script)


def test_job_page_shows_cpu_time_and_peak_memory(secure, signed_in):
    detach(secure, "ci-bot", "holds", "dd if=/dev/zero bs=30M count=1 | sleep 600")
    console = signed_in("alice")
    console.click("main a", "holds")
    console.until(r"/Used .+ of CPU time\. Peak memory: \d+ MiB\./.test(document.querySelector('main').textContent)")


def test_errors_are_shown_between_the_steps_that_caused_them(secure, signed_in):
    def logged_lines():
        logs = secure.try_run("logs", "steps")
        return (logs.stdout + logs.stderr).splitlines()

    wait = "next() { until [ -e $1 ]; do sleep 0.05; done; }"
    detach(secure, "ci-bot", "steps", f"{wait}; echo one; next one; echo two >&2; next two; echo three; sleep 600")
    for step in ("one", "two", "three"):
        until(lambda step=step: step in logged_lines())
        secure.run("exec", "steps", "--", "touch", step)
    console = signed_in("alice")
    console.click("main a", "steps")
    text = console.until(f"{OUTPUT}?.includes('two') && {OUTPUT}.includes('three') && {OUTPUT}")
    assert text == "one\ntwo\nthree\n"


@pytest.mark.sample
def test_why_did_my_build_fail(secure, signed_in):
    detach(secure, "ci-bot", "build-17", ODD)
    console = signed_in("alice")
    console.shows("1 job runs")
    console.click("main a", "build-17")
    console.until(f"{OUTPUT}?.includes('done')")
    # The file ends the job and its lease, possibly before this command has reported its status.
    secure.shell("remuda exec build-17 -- touch go || true")
    console.shows("build-17 failed with status 2")
    text = console.until(f"{OUTPUT}.includes('the end') && {OUTPUT}.includes('x\\n') && {OUTPUT}")
    assert text.startswith("<img src=x onerror=alert(1)><b>bold</b>\nred plain\ndone\n\n")
    assert "ä\n" + "x" * 1000 in text
    assert console.run("document.querySelector('.output :not(span)')") is None
    assert console.run("document.querySelector('.output .ink1.strong').textContent") == "red"
    console.shows("accounts/alice (console) read the output")
    for width in (1440, 375):
        console.looks(width, 900, dark=False)
        assert console.run(SIDEWAYS) <= 0

    other = signed_in("bob")
    other.click("button", "Find a worker, job, host or pool")
    other.type("build-1")
    other.click("dialog a", "build-17")
    other.shows("Not shown: the job belongs to team web")
    assert "printf" not in other.text()


def test_what_i_started_yesterday_is_stopped(secure, signed_in):
    detach(secure, "alice", "soak-9xk2", "sleep 600")
    detach(secure, "bob", "of-bob", "sleep 600")
    console = signed_in("alice")
    console.shows("of-bob")
    console.click("main label", "Mine")
    console.hides("of-bob")
    console.click("main a", "soak-9xk2")
    console.click("main button", "Stop…")
    console.click("dialog button", "Stop")
    console.shows("soak-9xk2 was stopped")
    assert "of-bob has run" in secure.run("jobs", "of-bob")


def test_what_runs_on_this_host(cluster, console):
    cluster.agent("vm-9-a", host="vm-9")
    cluster.until("default/vm-9-a", "AVAILABLE")
    jobs = [
        cluster.job("not-there", "sleep", "600", selector="host!=vm-9"),
        cluster.job("later", "true", selector="x=y"),
    ]
    jobs.append(cluster.job("is-there", "sleep", "600", selector="host=vm-9"))
    console.go("#/")
    console.click("nav a", "Jobs")
    for job in ("not-there", "is-there", "later"):
        console.shows(job)
    console.click("main input[type=search]")
    console.type("vm-9")
    console.hides("not-there")
    console.click("main a", "is-there")
    console.shows("remuda logs is-there@")
    for job in jobs:
        job.terminate()
        job.wait(60)


def test_the_page_of_a_job_that_waits_goes_on_with_its_worker(cluster, console):
    job = cluster.job("patient", "true", selector="card=v80")
    console.go("#/jobs")
    console.click("main a", "patient")
    console.shows("No worker of this pool has card=v80.")
    cluster.agent("card-2", card="v80")
    console.shows("patient succeeded")
    assert job.wait(30) == 0


def test_jobs_of_a_ci_system_are_found_by_their_repository(console, cluster):
    for repository in ("web.shop", "web.blog"):
        cluster.run("run", "--job", "build (1)", "--job-label", f"repository={repository}", "--", "true")
    console.go("#/jobs?text=web.shop")
    console.shows("web.shop")
    assert ("build (1)" in console.text(), "web.blog" in console.text()) == (True, False)


def test_a_shared_pool_shows_what_teams_have_and_why_each_job_waits(new_cluster, browser):
    cluster = new_cluster(workers=2)
    limits = 'limits=[{jobs="db",workers=1}]'
    cluster.run("pool", "update", "default", "--set", "share_by=team", "--set", limits)

    def start(job, *labels):
        flags = [word for label in labels for word in ("--job-label", label)]
        cluster.start("run", "--job", job, "--wait", "5m", *flags, "--", "sleep", "600")

    tab = browser.tab(cluster.console).go("#/pools/default")
    start("web-1", "team=web", "db=yes")
    start("web-2", "team=web")
    for worker in ("default/w-1", "default/w-2"):
        cluster.until(worker, "BUSY")
    start("web-3", "team=web")
    tab.shows("Team web has 2 workers, and this job is next.")
    start("load-1", "team=data", "db=yes")
    start("ann-1", "team=ann")
    tab.shows("Held back by a limit: at most 1 worker for db.")
    tab.shows("Team web has 2 workers, and this job waits behind 1 job of team ann (which has no workers).")
    assert tab.run("[...document.querySelectorAll('.line b')].map((job) => job.textContent)") == [
        "ann-1",
        "web-3",
        "load-1",
    ]
    tab.shows("2 workers, 1 waiting")
    tab.click(".line a", "ann-1")
    tab.shows("Team ann has no workers, and this job is next.")
    cluster.run("stop", "web-2")
    tab.shows("team ann had 0, and no team that waited had fewer")
    assert not tab.problems
    tab.close()
