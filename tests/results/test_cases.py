"""Fixed histories that once gave a wrong result, or that the random ones in `test_builds.py` do not reach.

A `Job` checks its own output and its fetch, and then a local build, so most cases need no assertion.
"""

import os
import shutil
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import count
from pathlib import Path
from threading import Event, Thread

import pytest

import remuda
from checkouts import TIMEOUT, Checkout, Expected, add_checkout, create_checkout, read_files
from jobs import Job, Pool, finish, hold, running
from remuda_testbed.dev import Dev

EMPTY_START = "starts in an empty directory, because"
RUN = ["remuda", "run", ".", "--pool=default/w-1"]
NewJob = Callable[..., Job]


@pytest.fixture
def first(directory: Path, environment: dict[str, str]) -> Checkout:
    return create_checkout(directory, environment, "ignored")


@pytest.fixture
def pool() -> Pool:
    return Pool()


@pytest.fixture
def job(pool: Pool, first: Checkout) -> NewJob:
    return partial(Job, pool, first)


# What a worker reuses


def test_an_edit_rebuilds_only_its_own_object(first: Checkout, job: NewJob) -> None:
    cold = job().run()
    first.write("a.c", "edited")
    warm = job().run()
    assert [name for name, flags in warm.built_with.items() if flags != cold.flags] == ["a.c", "app"]
    assert EMPTY_START not in cold.messages + warm.messages


def test_touch_rebuilds_once(first: Checkout, job: NewJob) -> None:
    job().run()
    first.touch("Makefile")
    job().run()
    job().run()


def test_a_generated_file_keeps_its_place_in_the_order(directory: Path, environment: dict[str, str]) -> None:
    pool, checkout = Pool(), create_checkout(directory, environment, "committed")
    for name in ("table", "table.in"):
        checkout.write(name, f"{name} by hand")
        Job(pool, checkout).run()


def test_make_clean_on_another_worker_counts(job: NewJob) -> None:
    job().run()
    job("clean", on=2).run()
    assert EMPTY_START in job().run().messages


def test_make_clean_in_a_held_lease_counts(first: Checkout, job: NewJob) -> None:
    job().run()
    with hold(first, 2) as lease:
        job("clean", on=lease).run()
    job().run()


@pytest.mark.parametrize("change", ["git rm b.c", "git rm lib/c.c", "ln -sf two.in link.c"])
def test_a_removed_or_relinked_source_leaves_no_object(first: Checkout, job: NewJob, change: str) -> None:
    job().run()
    first.succeed(*change.split())
    assert EMPTY_START in job().run().messages


def test_a_stopped_job_leaves_no_object(job: NewJob) -> None:
    job().run_and_stop(None)
    assert EMPTY_START in job().run().messages


def test_a_job_that_times_out_leaves_no_object(first: Checkout, job: NewJob) -> None:
    assert first.run(*RUN, "--timeout=500ms", "--", "sh", "-c", "echo half > a.o; sleep 60").returncode == 124
    job().run()


def test_checkouts_can_share_a_build_directory(pool: Pool, first: Checkout) -> None:
    pool.build_directory = "$HOME/.cache/build/"
    second = add_checkout(first)
    for checkout in (first, second, first, first):
        Job(pool, checkout).run()


def test_new_clones_with_a_chosen_key_count_as_one_checkout(first: Checkout) -> None:
    run = [*RUN, f"--job-label=job-key={first.top.parent.name}", "--", "sh", "-c", "echo x >> runs.o; wc -l < runs.o"]
    for runs in (1, 2, 3):
        clone = add_checkout(first)
        assert clone.succeed(*run) == f"{runs}\n"
        shutil.rmtree(clone.top)


def test_versions_of_equal_size_have_different_seconds(first: Checkout) -> None:
    """Python trusts its bytecode if the source's size and whole seconds are unchanged."""
    seconds = []
    for version in range(3):
        first.write("a.c", f"version {version}")
        seconds.append(first.succeed(*RUN, "--", "stat", "-c", "%Y", "a.c"))
    assert len(set(seconds)) == len(seconds)


def test_cp_and_upload_hide_no_change(dev: Dev, first: Checkout) -> None:
    trees: list[Path] = []
    for name in ("c", "b", "a"):
        first.write("a.c", name * (len(trees) + 1))
        trees.insert(0, first.copy(name))
    make = ["make", "-s", "test", "FLAGS=copy-0"]

    with hold(first, 1) as lease:
        for tree in trees[:2]:
            first.succeed("remuda", "cp", lease.option, f"{tree}/.", ":")
            Expected(read_files(tree), "copy").check(
                first.run("remuda", "exec", lease.option, "--", *make), "cp's build"
            )

    with remuda.connect(dev.endpoints) as client, client.lease(wait=TIMEOUT) as worker:
        for tree in trees[1:]:
            worker.upload(f"{tree}/.")
            built = worker.run(make, capture_output=True, text=True, timeout=TIMEOUT)
            Expected(read_files(tree), "copy").check(built, "upload's build")


# Which state of the project a job gets


def test_a_queued_job_builds_the_submitted_branch(first: Checkout, job: NewJob) -> None:
    job().run_queued(lambda: first.git("checkout", "topic"))
    job().run()


def write_version(first: Checkout, version: int) -> None:
    """Replace the first file of an upload and then the last one."""
    for name in ("0", "z"):
        first.top.with_name("next").write_text(f"{version}\n")
        first.top.with_name("next").replace(first.top / name)


@contextmanager
def repeating(step: Callable[[int], object]) -> Iterator[None]:
    """Call `step` with increasing numbers until the end of the block."""
    is_done = Event()

    def repeat() -> None:
        for number in count(1):
            step(number)
            if is_done.wait(0.001):
                return

    thread = Thread(target=repeat)
    thread.start()
    try:
        yield
    finally:
        is_done.set()
        thread.join()


def has_opened(pid: int, file: Path) -> bool:
    try:
        return any(descriptor.readlink() == file for descriptor in Path(f"/proc/{pid}/fd").iterdir())
    except FileNotFoundError:
        return False


def test_a_switch_during_the_upload_does_not_mix_branches(first: Checkout) -> None:
    write_version(first, 1)
    (first.top / "large").write_bytes(os.urandom(24 << 20))

    with running(first, *RUN, "--", "cat", "0", "z") as process:
        deadline = time.monotonic() + TIMEOUT
        while not has_opened(process.pid, first.top / "large"):
            assert process.poll() is None, "the upload was not seen"
            assert time.monotonic() < deadline, "the upload has not started"
            time.sleep(0.001)
        process.send_signal(signal.SIGSTOP)
        write_version(first, 2)
        process.send_signal(signal.SIGCONT)
        result = finish(process)
    assert (result.returncode, result.stdout) in [(0, "1\n1\n"), (0, "2\n2\n")], result.stderr


def test_a_project_that_keeps_changing_is_consistent_or_refused(first: Checkout) -> None:
    write_version(first, 0)
    (first.top / "large").write_bytes(os.urandom(4 << 20))
    with repeating(partial(write_version, first)):
        result = first.run(*RUN, "--", "cat", "0", "z")

    if result.returncode == 0:
        start, end = map(int, result.stdout.split())
        assert start - end in (0, 1)
    else:
        assert (result.returncode, result.stdout) == (125, ""), result.stderr


def test_a_log_can_grow_during_the_upload(first: Checkout) -> None:
    with (first.top / "build.log").open("w", buffering=1) as log, repeating(lambda line: print(line, file=log)):
        assert first.succeed(*RUN, "--", "cat", "a.c") == "main\n"


# What a fetch delivers


def test_deleted_results_do_not_come_back(first: Checkout, job: NewJob) -> None:
    for _ in range(2):
        built = job("dist test", fetch=["dist"]).run()
        assert [file.name for file in (first.top / "dist").iterdir()] == [f"app-{built.flags}"]
        shutil.rmtree(first.top / "dist")


@pytest.mark.parametrize("preparation", ["", "chmod -R g+w .;"])
def test_an_old_product_does_not_replace_a_new_one(first: Checkout, job: NewJob, preparation: str) -> None:
    job().run()
    first.write("a.c", "edited")
    first.make()
    lint = job("lint", fetch=["app", "*.o"])
    lint.preparation = preparation
    lint.run()


def test_a_later_command_does_not_fetch_an_earlier_jobs_product(pool: Pool, first: Checkout, job: NewJob) -> None:
    pool.options = [f"--job-label=job-key={first.top.parent.name}"]
    job().run()
    with hold(first, 1, *pool.options) as lease:
        job("lint", on=lease).run()
        refused = first.run(*job("lint", on=lease, fetch=["app"]).command())
    assert (refused.returncode, first.read("app")) == (125, None), refused.stderr


def test_a_renamed_source_is_renamed_locally(first: Checkout, job: NewJob) -> None:
    job(fetch=["lib"]).move("lib/c.c", "lib/e.c").run()
    assert first.library() == ["lib/d.c", "lib/e.c"]


def test_an_edit_outlives_the_deletion_of_its_file(first: Checkout, job: NewJob) -> None:
    job(fetch=["."]).move("lib/c.c", None).run_during(lambda: first.write("lib/c.c", "edited"))
    assert first.read("lib/c.c") == "edited\n"


def test_an_earlier_result_is_no_local_change(first: Checkout, job: NewJob) -> None:
    jobs = []
    for text in ("one", "three"):
        first.write("a.c", text)
        jobs.append(job(fetch=["app"]).detach())
    for each in jobs:
        each.fetch()
        assert read_files(first.top)["app"].text == each.app


def test_a_fetch_into_another_directory_touches_no_other_file(first: Checkout, job: NewJob) -> None:
    other = first.copy()
    before = read_files(first.top), read_files(other)
    detached = job(fetch=["app", "lib/c.c"]).move("lib/c.c", None).detach()
    first.succeed("remuda", "logs", "-f", detached.name)

    started = time.time_ns()
    first.succeed("remuda", "fetch", detached.name, "--to", other)
    files = read_files(other)
    assert files.pop("app").time >= started
    assert (read_files(first.top), files) == before


# What a local build does after a fetch


@pytest.mark.parametrize("afterward", ["", "touch -d 2001-01-01 a.c;"])
def test_a_fetched_source_is_rebuilt(first: Checkout, job: NewJob, afterward: str) -> None:
    generate = job("lint", fetch=["a.c"]).patch("a.c", "generated")
    generate.preparation += afterward
    generate.detach()
    first.write("b.c", "edited")
    first.make()
    generate.fetch()


def test_the_product_of_an_unfetched_change_is_rebuilt(first: Checkout, job: NewJob) -> None:
    first.make()
    job(fetch=["app"]).patch("a.c", "patched").run()
    first.make()
    job(fetch=["app"]).move("lib/c.c", None).run()


def test_a_fetch_hides_no_new_source(first: Checkout, job: NewJob) -> None:
    job(fetch=["."]).run_during(lambda: first.write("lib/e.c", "added"))


def test_a_fetch_after_a_stashed_experiment(first: Checkout, job: NewJob) -> None:
    job(fetch=["app"]).run()
    first.write("a.c", "experiment")
    first.make()
    first.git("stash")
    job(fetch=["app"]).run()


def test_a_fetch_hides_no_edit_without_the_local_cache(first: Checkout, job: NewJob) -> None:
    first.make()
    first.write("a.c", "sent")
    detached = job(fetch=["."]).detach()
    first.write("a.c", "later")
    shutil.rmtree(first.environment["XDG_CACHE_HOME"], ignore_errors=True)
    detached.fetch()


def test_the_product_of_an_earlier_command_hides_no_edit(first: Checkout, job: NewJob) -> None:
    with hold(first, 1) as lease:
        for goal in ("typo", "lint"):
            job(on=lease, fetch=["app"]).run()
            first.write("a.c", f"before {goal}" + "." * len(lease.flags))
            job(goal, on=lease, fetch=["app", "*.o"]).run()
