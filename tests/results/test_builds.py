"""Compares remote builds with local ones, across edits, `touch`, local builds, commits, branches, stashes and checkouts.

The expected result of a job comes from running its command in a copy of the checkout that has kept the modification
times. REMUDA_SEEDS sets the number of seeds.
"""

import os
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from random import Random

import pytest

from checkouts import PRODUCTS, TABLE_KINDS, Checkout, create_checkouts
from remuda_testbed.dev import Dev

WORKERS = 2
JOBS_PER_SEED = 5


@pytest.fixture(scope="module")
def dev() -> Iterator[Dev]:
    with Dev("--root=off", workers=WORKERS) as cluster:
        cluster.environment |= {"LC_ALL": "C", "GIT_CONFIG_GLOBAL": os.devnull}
        for name in [name for name in cluster.environment if name.startswith(("MAKE", "MFLAGS"))]:
            del cluster.environment[name]
        yield cluster


def remuda_run(worker: int, *flags: str) -> list[str]:
    return ["remuda", "run", ".", f"--pool=default/w-{worker}", *flags, "--"]


class Job:
    """One build on a worker, with the local build that it is compared with."""

    def __init__(self, checkout: Checkout, target: str = "test", worker: int = 1) -> None:
        self.checkout = checkout
        self.command = checkout.make_command(target)
        self.worker = worker
        self.name = ""

        copy = checkout.copy()
        sent_table = table_time(copy)
        self.expected = checkout.run(*self.command, directory=copy)
        self.expected_app = (copy / "app").read_text()
        self.keeps_sent_files = checkout.table_kind == "ignored" or table_time(copy) == sent_table

    def check_output(self, *command: str) -> None:
        remote = self.checkout.run(*command)
        others = [name for name in ("first", "clone", "tree") if name != self.checkout.top.name]
        assert not any(f"flags={name}" in remote.stdout for name in others), "another checkout's build was used"
        expected = (self.expected.returncode, self.expected.stdout)
        assert (remote.returncode, remote.stdout) == expected, f"the build differs from a local one: {remote.stderr}"

    def run(self, *fetch: str) -> None:
        self.check_output(*remuda_run(self.worker, *(f"--fetch={path}" for path in fetch)), *self.command)
        if fetch:
            self.check_fetched()

    def start(self, *fetch: str) -> None:
        flags = ["--detach", *(f"--fetch={path}" for path in fetch)]
        started = self.checkout.run(*remuda_run(self.worker, *flags), *self.command)
        assert started.returncode == 0, started.stderr
        self.name = started.stdout.strip()

    def fetch(self) -> None:
        self.check_output("remuda", "logs", "-f", self.name)
        fetched = self.checkout.run("remuda", "fetch", self.name)
        assert fetched.returncode == 0, fetched.stderr
        assert "app: was modified locally" not in fetched.stderr, "an earlier result was taken for a local change"
        self.check_fetched()

    def check_fetched(self) -> None:
        if self.expected.returncode == 0:
            assert self.checkout.read("app") == self.expected_app, "the fetch left the wrong file"
        check_local_build(self.checkout)

    def check_nothing_is_rebuilt(self) -> None:
        if self.keeps_sent_files:
            assert is_up_to_date(self.checkout, worker=self.worker), "a second run would rebuild"


def is_up_to_date(checkout: Checkout, *flags: str, target: str = "app", worker: int = 1) -> bool:
    """Return whether `make` has nothing to do on a worker."""
    asked = checkout.run(*remuda_run(worker, *flags), "make", "-q", target)
    assert asked.returncode in (0, 1), asked.stderr
    return asked.returncode == 0


def table_time(top: Path) -> int | None:
    return (top / "table").stat().st_mtime_ns if (top / "table").exists() else None


def check_local_build(checkout: Checkout) -> None:
    """Check that the ignored files in a checkout do not change the result of its next local build."""
    results = []
    for is_clean in (False, True):
        copy = checkout.copy()
        for name in PRODUCTS:
            if is_clean and (name != "table" or checkout.table_kind == "ignored"):
                (copy / name).unlink(missing_ok=True)
        results.append(checkout.run(*checkout.make_command("test"), directory=copy).stdout)
    assert results[0] == results[1], "a fetched product hides an edit"


def check_early_failure(checkout: Checkout, worker: int) -> None:
    before = checkout.read("app")
    assert checkout.run(*remuda_run(worker, "--fetch=app"), "false").returncode == 1
    assert checkout.read("app") == before, "a failed job delivered an earlier job's file"


def run_random_job(random: Random, checkout: Checkout) -> None:
    worker = random.randint(1, WORKERS) if random.randrange(3) == 0 else 1
    fetch = random.choice([["app"], ["app"], ["app", "table"], ["."]])
    job = Job(checkout, random.choice(["test", "test", "app"]), worker)

    match random.choice(["run", "run", "twice", "fetch", "fetch", "detach", "two jobs", "fail"]):
        case "run":
            job.run()
        case "twice":
            job.run()
            job.check_nothing_is_rebuilt()
        case "fetch":
            job.run(*fetch)
        case "detach":
            job.start(*fetch)
            if random.randrange(3):
                checkout.edit(random)
            job.fetch()
        case "two jobs":
            job.start("app")
            checkout.edit(random)
            second = Job(checkout, "app", worker)
            second.start("app")
            job.fetch()
            second.fetch()
        case "fail":
            check_early_failure(checkout, worker)


@pytest.mark.parametrize("seed", range(int(os.environ.get("REMUDA_SEEDS", "8"))))
def test_a_remote_build_gives_the_result_of_a_local_build(dev: Dev, seed: int) -> None:
    random = Random(seed)
    checkouts = create_checkouts(dev.directory / f"seed-{seed}", dev.environment, random.choice(TABLE_KINDS))

    for _ in range(JOBS_PER_SEED):
        checkout = random.choice([checkouts[0], checkouts[0], *checkouts])
        for _ in range(random.randrange(6)):
            checkout.take_random_step(random)
        run_random_job(random, checkout)


def fetch_after_a_stashed_experiment(first: Checkout, _clone: Checkout) -> None:
    first.make()
    Job(first).run("app")
    first.write("a.c", "experiment")
    first.make()
    first.git("stash")
    Job(first).run("app")


def commit_a_bug(first: Checkout, _clone: Checkout) -> None:
    first.make()
    first.write("table.in", "bug")
    first.git("commit", "-am", "bug")
    Job(first).run()


def edit_before_a_fetch(first: Checkout, _clone: Checkout) -> None:
    job = Job(first)
    job.start(".")
    first.write("a.c", "later")
    job.fetch()


def alternate_between_clones(first: Checkout, clone: Checkout) -> None:
    jobs = []
    for checkout in (first, clone):
        checkout.make()
        jobs.append(Job(checkout))
        jobs[-1].run()
    for job in jobs:
        job.check_nothing_is_rebuilt()


def fetch_two_results_in_order(first: Checkout, _clone: Checkout) -> None:
    jobs = []
    for text in ("one", "two"):
        first.write("a.c", text)
        jobs.append(Job(first))
        jobs[-1].start("app")
    for job in jobs:
        job.fetch()


def change_only_the_order(first: Checkout, _clone: Checkout) -> None:
    first.write("table", "by hand")
    Job(first).run()
    first.write("table.in", "main")
    Job(first).run()


def touch_the_makefile(first: Checkout, _clone: Checkout) -> None:
    workers = range(1, WORKERS + 1)
    for worker in workers:
        Job(first, worker=worker).run()
    first.change_flags("Makefile")
    for worker in workers:
        job = Job(first, worker=worker)
        job.run()
        job.check_nothing_is_rebuilt()


def fetch_a_regenerated_file(first: Checkout, _clone: Checkout) -> None:
    first.make()
    first.write("table.in", "new")
    Job(first).run("app", "table")
    assert is_up_to_date(first), "a fetched file was taken for a touched one"

    # This time the job writes the same contents, so the fetch changes only the file's time.
    first.touch("table.in")
    Job(first).run("app", "table")
    assert is_up_to_date(first), "a file that a fetch has dated was taken for a touched one"


def share_a_chosen_key(first: Checkout, clone: Checkout) -> None:
    key = "--job-label=job-key=chosen"
    first.git("commit", "--allow-empty", "-m", "not a new clone")
    first.write("table", "main")
    first.run(*remuda_run(1, key), *first.make_command("app")).check_returncode()

    # Like a CI system, make each new clone at the same path.
    for _ in range(2):
        shutil.rmtree(clone.top)
        first.git("clone", ".", clone.top)
        assert is_up_to_date(clone, key, target="a.o"), "a new clone lost the shared build"

    for checkout in (clone, first):
        checkout.touch("a.c")
        assert not is_up_to_date(checkout, key, target="a.o"), "a touched file was not noticed"
        checkout.run(*remuda_run(1, key), *checkout.make_command("a.o")).check_returncode()


def build_locally_while_a_file_is_generated(first: Checkout, _clone: Checkout) -> None:
    first.write(".gitignore", "*.o\napp\ntable")
    first.write("Makefile", (first.top / "Makefile").read_text().replace("table: table.in", "table:"))
    first.write("table", "old")
    first.write("table.in", "new")

    name = first.run(*remuda_run(1, "--detach", "--fetch=table"), "cp", "table.in", "table").stdout.strip()
    first.make()
    first.run("remuda", "fetch", name).check_returncode()
    first.make()
    assert "new" in first.read("app"), "a product of the fetched file's old contents was not rebuilt"


def edit_before_fetching_an_outdated_leftover(first: Checkout, _clone: Checkout) -> None:
    Job(first).run()
    first.write("a.c", "second")
    first.write("b.c", "second")
    first.make()

    name = first.run(*remuda_run(1, "--detach", "--fetch=*.o"), *first.make_command("a.o")).stdout.strip()
    first.write("a.c", "third")
    first.run("remuda", "fetch", name).check_returncode()
    check_local_build(first)


def add_a_source_before_a_fetch(first: Checkout, _clone: Checkout) -> None:
    first.write("Makefile", "all.txt: $(wildcard *.c)\n\t@cat $^ > $@")
    first.run("make").check_returncode()
    first.write("a.c", "edited")

    name = first.run(*remuda_run(1, "--detach", "--fetch=all.txt"), "make").stdout.strip()
    first.write("c.c", "added")
    first.run("remuda", "fetch", name).check_returncode()
    first.run("make").check_returncode()
    assert "added" in first.read("all.txt"), "the fetched file hides a new source"


def build_into_the_shared_cache(first: Checkout, clone: Checkout) -> None:
    makefile = "test: $(HOME)/.cache/app\n\t@cat $<\n$(HOME)/.cache/app: a.c\n\t@cp $< $@"
    for checkout in (first, clone):
        checkout.write("Makefile", makefile)
        checkout.write("a.c", checkout.top.name)

    for checkout in (first, clone, first, clone):
        built = checkout.run(*remuda_run(1), "make")
        assert built.stdout == checkout.read("a.c"), "another checkout's build was used"
    assert checkout.run(*remuda_run(1), "sh", "-c", "make -q ~/.cache/app").returncode == 0, "a second run rebuilds"


def fetch_a_product_of_an_earlier_command(first: Checkout, _clone: Checkout) -> None:
    first.run("remuda", "acquire", "--wait=1m").check_returncode()
    try:
        for number, command in enumerate(["false", "true"]):
            first.run("remuda", "exec", ".", "--fetch=app", "--", *first.make_command("app")).check_returncode()
            first.write("a.c", f"edit {number}")
            first.run("remuda", "exec", ".", "--fetch=app", "--fetch=*.o", "--", command)
            check_local_build(first)
    finally:
        first.run("remuda", "return").check_returncode()


def copy_a_result_with_its_time(first: Checkout, _clone: Checkout) -> None:
    first.write(".gitignore", "*.o\napp\ntable")
    first.write("Makefile", (first.top / "Makefile").read_text().replace("table: table.in", "table:"))
    first.write("table", "old")

    for text in ("one", "two", "three"):
        first.write("table.in", text)
        first.write("a.c", "later")
        first.make()
        first.run(*remuda_run(1, "--fetch=table"), "cp", "-p", "table.in", "table").check_returncode()
        first.make()
        assert text in first.read("app"), "a product of the fetched file's old contents was not rebuilt"


def alternate_next_to_a_download_cache(first: Checkout, clone: Checkout) -> None:
    first.run(*remuda_run(1), "sh", "-c", "mkdir -p ~/.cache/pip").check_returncode()
    clone.write("a.c", "other")
    alternate_between_clones(first, clone)


def delete_the_local_cache_before_a_fetch(first: Checkout, _clone: Checkout) -> None:
    first.environment = first.environment | {"XDG_CACHE_HOME": str(first.top.with_name("cache"))}
    first.make()
    first.write("a.c", "sent")
    job = Job(first)
    job.start(".")
    first.write("a.c", "later")
    shutil.rmtree(first.environment["XDG_CACHE_HOME"])
    job.fetch()


Scenario = Callable[[Checkout, Checkout], None]
SCENARIOS: list[Scenario] = [
    fetch_after_a_stashed_experiment,
    commit_a_bug,
    edit_before_a_fetch,
    alternate_between_clones,
    fetch_two_results_in_order,
    change_only_the_order,
    touch_the_makefile,
    fetch_a_regenerated_file,
    share_a_chosen_key,
    build_locally_while_a_file_is_generated,
    edit_before_fetching_an_outdated_leftover,
    add_a_source_before_a_fetch,
    build_into_the_shared_cache,
    fetch_a_product_of_an_earlier_command,
    copy_a_result_with_its_time,
    alternate_next_to_a_download_cache,
    delete_the_local_cache_before_a_fetch,
]


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_everyday_steps(dev: Dev, scenario: Scenario) -> None:
    first, clone, _ = create_checkouts(dev.directory / scenario.__name__, dev.environment, "untracked")
    scenario(first, clone)
