"""Runs random histories of local steps and remote builds, in two checkouts and on two workers.

No build may be outdated, an unchanged project may not be rebuilt, and no fetch may lose a local change. The output of a
failed seed lists its steps. REMUDA_SEEDS sets the number of seeds.
"""

import os
import signal
from pathlib import Path
from random import Random

import pytest

from checkouts import TABLE_KINDS, Expected, add_checkout, create_checkout, read_files
from generate import unique_text
from jobs import Job, Pool, hold

ROUNDS = 4
# The relative frequencies of the ways to run a job, and of its goals. The Makefile has no goal `typo`.
WAYS = {"run": 10, "twice": 3, "during": 4, "queued": 2, "detached": 1, "two jobs": 1, "stopped": 2, "exec": 1, "cp": 1}
GOALS = {"test": 12, "dist test": 2, "clean": 3, "lint": 1, "typo": 1}
FETCHES = [["app"], ["app"], ["app", "table"], ["*.o"], ["a.c", "lib"], ["a.c", "app"], ["dist"], ["."], ["."]]


def choose(random: Random, weights: dict[str, int]) -> str:
    return random.choices(list(weights), list(weights.values()))[0]


class History:
    """One developer's work on a project."""

    def __init__(self, random: Random, parent: Path, environment: dict[str, str]) -> None:
        self.random = random
        self.pool = Pool()
        self.checkouts = [create_checkout(parent, environment, random.choice(TABLE_KINDS))]
        self.checkout = self.checkouts[0]
        self.worker = 1

        kind = random.choice(["one checkout"] * 3 + ["two checkouts", "shared build", "shared build", "chosen key"])
        if kind != "one checkout":
            self.checkouts.append(add_checkout(self.checkout, is_clone=random.choice([False, True])))
        if kind == "shared build":
            self.pool.build_directory = "$HOME/.cache/build/"
        if kind == "chosen key":
            self.pool.options = [f"--job-label=job-key={parent.name}"]
            self.checkouts[1].owner = self.checkout.owner

    def take_steps(self, counts: tuple[int, ...] = (1, 1, 2, 3)) -> None:
        for _ in range(self.random.choice(counts)):
            self.checkout.take_random_step(self.random)

    def random_job(self, goals: str, fetch: list[str]) -> Job:
        # Nothing can remove the object of a deleted source from a build directory that outlives the project's.
        if self.pool.build_directory and not self.checkout.read("b.c"):
            self.checkout.write("b.c", "restored")

        job = Job(self.pool, self.checkout, goals, on=self.worker, fetch=fetch)
        library = self.checkout.library()
        match self.random.choice(["patch", "patch", "delete", "rename", *["build"] * (6 if fetch else 30)]):
            case "patch":
                job.patch("a.c", unique_text(self.random, "patched"))
            case "delete" if library:
                job.move(self.random.choice(library), None)
            case "rename" if library:
                job.move(self.random.choice(library), f"lib/{unique_text(self.random, 'moved')}.c")
        return job

    def play_round(self) -> None:
        random = self.random
        if random.randrange(3) == 0:
            self.checkout = self.checkouts[-1 - self.checkouts.index(self.checkout)]
        if random.randrange(4) == 0:
            self.worker = 3 - self.worker
        self.take_steps((0, 0, 1, 1, 2, 4))
        self.run_jobs()
        if not self.checkout.read("b.c"):
            self.checkout.write("b.c", "restored")

    def run_jobs(self) -> None:
        random = self.random
        goals = choose(random, GOALS)
        fetch = random.choice(FETCHES)
        maybe_fetch = random.choice([fetch, []])
        match choose(random, WAYS):
            case "run":
                self.random_job(goals, maybe_fetch).run()
            case "twice":
                self.random_job("test", maybe_fetch).run()
                self.random_job("test", []).run()
            case "during":
                self.random_job(goals, fetch).run_during(self.take_steps)
            case "queued":
                self.random_job("test", maybe_fetch).run_queued(self.take_steps)
            case "detached":
                job = self.random_job(goals, fetch).detach()
                self.take_steps()
                job.fetch()
            case "two jobs":
                self.run_two_jobs()
            case "stopped":
                signal_number = random.choice([None, signal.SIGINT, signal.SIGTERM])
                self.random_job("test", []).run_and_stop(signal_number, exits_cleanly=random.choice([False, True]))
            case "exec":
                self.sync_into_lease(maybe_fetch, random.choice(FETCHES))
            case "cp":
                self.copy_into_lease()

    def run_two_jobs(self) -> None:
        jobs: list[Job] = []
        for worker in (self.random.choice([1, 2]), self.worker):
            self.checkout.write("b.c", unique_text(self.random, f"job{len(jobs)}"))
            jobs.append(Job(self.pool, self.checkout, on=worker, fetch=["app"]).detach())
        for job in self.random.sample(jobs, 2):
            job.fetch()

    def sync_into_lease(self, first_fetch: list[str], second_fetch: list[str]) -> None:
        # With a key, the lease has earlier jobs' products, and may fetch only what its first upload has deleted.
        if self.pool.options:
            first_fetch = first_fetch + second_fetch
        with hold(self.checkout, self.worker, *self.pool.options) as lease:
            for fetch in (first_fetch, second_fetch):
                self.checkout.write("b.c", "held" + "." * len(lease.flags))
                self.checkout.edit(self.random)
                Job(self.pool, self.checkout, on=lease, fetch=fetch).run()

    def copy_into_lease(self) -> None:
        """Copy and build two trees, which are both older than the first build."""
        checkout = self.checkout
        trees = [checkout.copy("old", with_products=False)]
        checkout.edit(self.random)
        trees.append(checkout.copy("new", with_products=False))

        with hold(checkout, self.worker) as lease:
            for tree in self.random.sample(trees, 2):
                checkout.succeed("remuda", "cp", lease.option, f"{tree}/.", ":")
                built = checkout.run("remuda", "exec", lease.option, "--", "make", "-s", "test", "FLAGS=copy-0")
                Expected(read_files(tree), "copy").check(built, "a copy's build")


@pytest.mark.parametrize("seed", range(int(os.environ.get("REMUDA_SEEDS", "6"))))
def test_no_build_is_outdated(directory: Path, environment: dict[str, str], seed: int) -> None:
    history = History(Random(seed), directory, environment)
    for _ in range(ROUNDS):
        history.play_round()
