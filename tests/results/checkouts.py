"""Git checkouts of a project that `make` builds, and the steps that a developer takes in them.

The build only concatenates files, so the contents of `app` show which sources and whose flags went into it.
"""

import os
import shutil
import subprocess
import time
from dataclasses import dataclass
from pathlib import Path
from random import Random

from generate import unique_text

TIMEOUT = 60
SOURCES = ["a.c", "b.c", "table.in"]
PRODUCTS = ["a.o", "b.o", "table", "app"]
# The ways in which a project treats its generated file `table`. The other products are always ignored.
TABLE_KINDS = ["ignored", "untracked", "committed"]

MAKEFILE = """\
app: a.o b.o table
\t@cat $^ > $@
%.o: %.c Makefile
\t@{ cat $<; echo flags=$(FLAGS); } > $@
table: table.in
\t@cp $< $@
test: app
\t@cat app; ! grep -q bug app
"""
GIT_IDENTITY = ["-c", "user.name=a", "-c", "user.email=a@example.com"]


@dataclass
class Checkout:
    """A work tree. The flags of its builds, which `make` does not track, start with its name."""

    top: Path
    environment: dict[str, str]
    table_kind: str
    flags_version: int = 0

    def run(self, *command: str | Path, directory: Path | None = None) -> subprocess.CompletedProcess[str]:
        self.wait_for_next_tick()
        print(f"{(directory or self.top).name}$", *command)
        return subprocess.run(
            command,
            cwd=directory or self.top,
            env=self.environment,
            input="",
            capture_output=True,
            text=True,
            timeout=TIMEOUT,
            check=False,
        )

    def git(self, *arguments: str | Path, may_fail: bool = False) -> None:
        result = self.run("git", *GIT_IDENTITY, *arguments)
        assert may_fail or result.returncode == 0, result.stderr

    def make_command(self, target: str) -> list[str]:
        return ["make", "-s", target, f"FLAGS={self.top.name}-{self.flags_version}"]

    def make(self) -> None:
        self.run(*self.make_command("app")).check_returncode()

    def wait_for_next_tick(self) -> None:
        """Wait until a file that is written next is newer than all existing ones, as it is after a person's pause."""
        probe = self.top.with_name("clock")
        probe.touch()
        deadline = time.monotonic() + TIMEOUT
        start = time.time_ns()
        while probe.stat().st_mtime_ns <= start:
            assert time.monotonic() < deadline, "the file system's clock has stopped"
            time.sleep(0.001)
            probe.touch()

    def write(self, name: str, text: str) -> None:
        self.wait_for_next_tick()
        print(f"{self.top.name}$ echo {text} > {name}")
        (self.top / name).write_text(text + "\n")

    def touch(self, name: str) -> None:
        self.wait_for_next_tick()
        print(f"{self.top.name}$ touch {name}")
        os.utime(self.top / name)

    def change_flags(self, *touched: str) -> None:
        """Choose other flags, and touch files so that `make` rebuilds everything with them."""
        self.flags_version += 1
        for name in touched:
            self.touch(name)

    def read(self, name: str) -> str | None:
        file = self.top / name
        return file.read_text() if file.exists() else None

    def copy(self) -> Path:
        """Copy the work tree with its modification times, and return the copy's path."""
        copy = self.top.with_name("copy")
        shutil.rmtree(copy, ignore_errors=True)
        return shutil.copytree(self.top, copy, ignore=shutil.ignore_patterns(".git"))

    def edit(self, random: Random) -> None:
        self.write(random.choice(SOURCES), unique_text(random, random.choice(["good", "good", "good", "bug"])))

    def touch_random_file(self, random: Random) -> None:
        name = random.choice([*SOURCES, "table"])
        # Touching an ignored product would only make the local build wrong, because it is not sent.
        if (self.top / name).exists() and (name in SOURCES or self.table_kind != "ignored"):
            self.touch(name)

    def take_random_step(self, random: Random) -> None:
        """Do one thing that involves no worker. Git may refuse it, as it would for a developer."""
        steps = ["edit", "edit", "make", "make", "commit", "switch", "stash", "pop", "touch", "flags", "try"]
        match random.choice(steps):
            case "edit":
                self.edit(random)
            case "make":
                self.make()
            case "commit":
                self.git("commit", "-am", "change", may_fail=True)
            case "switch":
                self.git("checkout", "--ignore-other-worktrees", random.choice(["main", "topic"]), may_fail=True)
            case "stash":
                self.git("stash", may_fail=True)
            case "pop":
                self.git("stash", "pop", may_fail=True)
            case "touch":
                self.touch_random_file(random)
            case "flags":
                self.change_flags(*random.choice([["Makefile"], ["a.c", "b.c"]]))
            case "try":
                self.edit(random)
                self.make()
                self.git("stash", may_fail=True)


def create_checkouts(parent: Path, environment: dict[str, str], table_kind: str) -> list[Checkout]:
    """Create a repository with two branches, a second clone and a second work tree. All three have one job key."""
    first, clone, tree = (Checkout(parent / name, environment, table_kind) for name in ["first", "clone", "tree"])
    first.top.mkdir(parents=True)
    (first.top / "Makefile").write_text(MAKEFILE)
    (first.top / ".gitignore").write_text("*.o\napp\n" + "table\n" * (table_kind == "ignored"))
    for name in [*SOURCES, *["table"] * (table_kind == "committed")]:
        (first.top / name).write_text("main\n")

    first.git("init", "-b", "main")
    first.git("add", ".")
    first.git("commit", "-m", "main")
    first.git("worktree", "add", "-b", "topic", tree.top)
    for name in ["a.c", "table.in"]:
        tree.write(name, "topic")
    tree.git("commit", "-am", "topic")
    first.git("clone", ".", clone.top)

    # The address only decides the job key, and is never contacted.
    for checkout in (first, clone):
        checkout.git("config", "remote.origin.url", f"https://git.example/{parent.name}")
    return [first, clone, tree]
