"""Git checkouts of a project that `make` builds, the steps that a developer takes in them, and what a build must give.

Each build has its own flags, which `make` does not track: the checkout's name and the time at which the build was
requested. A line of `app` shows a source, its contents and the flags that it was compiled with. One job's output
therefore tells whether a product is outdated, and whether it was rebuilt.
"""

import os
import shutil
import subprocess
import time
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import NamedTuple

from generate import unique_text

TIMEOUT = 60
# The ways in which a project treats its generated file `table`. The other products are always ignored.
TABLE_KINDS = ["ignored", "untracked", "committed"]
# The Makefile names these sources, and finds the others in `lib`.
NAMED_SOURCES = ["a.c", "b.c", "link.c"]
LINK_TARGETS = ["one.in", "two.in"]

MAKEFILE = """\
MAKEFLAGS += --no-builtin-rules
.PHONY: test dist clean lint
app: $(patsubst %.c,$(OUT)%.o,a.c b.c link.c $(wildcard lib/*.c)) table
\t@{ cat $(filter %.o,$^); echo 'table $(strip $(file <table))'; echo app $(FLAGS); } > $@
$(OUT)%.o: %.c Makefile
\t@$(if $(OUT),mkdir -p $(@D);) echo '$< $(strip $(file <$<)) $(FLAGS)' > $@
table: table.in
\t@cp $< $@
test: app
\t@cat app; ! grep -q bug app
dist: app
\t@mkdir -p dist; { cat app; echo dist $(FLAGS); } > dist/app-$(FLAGS)
clean:
\t@rm -f app $(OUT)*.o $(OUT)lib/*.o
lint:
"""
GIT_IDENTITY = ["-c", "user.name=a", "-c", "user.email=a@example.com"]


class File(NamedTuple):
    """A file as `make` sees it. For a link, the text and the time are those of its target."""

    text: str
    time: int
    target: str | None = None


Files = dict[str, File]


def read_files(top: Path) -> Files:
    files = {}
    for directory, subdirectories, names in os.walk(top):
        subdirectories[:] = [name for name in subdirectories if name != ".git"]
        for file in (Path(directory, name) for name in names if name != ".git"):
            target = str(file.readlink()) if file.is_symlink() else None
            files[str(file.relative_to(top))] = File(
                " ".join(file.read_text().split()), file.stat().st_mtime_ns, target
            )
    return files


def contents(files: Files, path: str) -> str | None:
    """Return a file's text or a link's target, or None if the path does not exist."""
    return (files[path].target or files[path].text) if path in files else None


def is_restructured(old: Files, new: Files) -> bool:
    """Return whether a path was removed or relinked, which `make` does not notice."""
    return any(path not in new or new[path].target != file.target for path, file in old.items())


def regenerates_table(sources: Files) -> bool:
    return "table" not in sources or sources["table"].time < sources["table.in"].time


def table_text(sources: Files) -> str:
    return sources["table.in" if regenerates_table(sources) else "table"].text


@dataclass
class Expected:
    """What `make test` must give. It may rebuild more than is necessary."""

    sources: Files
    owner: str
    # The time of the user's last write to each source. Its object must have been requested later.
    written: dict[str, int] = field(default_factory=dict)
    # The time since which all objects must have been requested.
    cleaned: int = 0

    def check(self, result: subprocess.CompletedProcess[str], where: str) -> dict[str, str]:
        """Check a build, and return the flags of `app` and of each source's object. A failed build has none."""
        print(result.stdout + result.stderr, end="")
        if "b.c" not in self.sources:
            assert (result.returncode, result.stdout) == (2, ""), f"{where} does not miss a deleted source"
            return {}

        names = NAMED_SOURCES + sorted(path for path in self.sources if path.startswith("lib/"))
        expected = [f"{name} {self.sources[name].text}" for name in names] + [
            f"table {table_text(self.sources)}",
            "app",
        ]
        lines = result.stdout.splitlines()
        without_flags = [line if line.startswith("table ") else line.rpartition(" ")[0] for line in lines]
        assert without_flags == expected, f"{where} has other contents than a clean one"
        assert result.returncode == (2 if "bug" in result.stdout else 0), f"{where} has the wrong status"

        flags = {line.split()[0]: line.split()[-1] for line in lines if not line.startswith("table ")}
        for name in names:
            owner, _, requested = flags[name].partition("-")
            assert owner == self.owner, f"{where} uses another checkout's object"
            assert int(requested) >= self.cleaned, f"{where} uses an object from before a cleaning"
            written = max(self.written.get(name, 0), self.written.get("Makefile", 0))
            assert int(requested) >= written, f"{where} misses that a source was touched"
        return flags


@dataclass
class Checkout:
    """A work tree. Checkouts with the same `owner` may use each other's products."""

    top: Path
    environment: dict[str, str]
    table_kind: str
    owner: str
    written: dict[str, int] = field(default_factory=dict)
    # The sources after the last call of `notice_edits` or the last fetch, whose changes are not the user's.
    seen: Files = field(default_factory=dict)
    # The time of the last change that `make` cannot notice.
    restructured: int = 0

    def run(self, *command: str | Path, directory: Path | None = None) -> subprocess.CompletedProcess[str]:
        self.announce(*command)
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

    def succeed(self, *command: str | Path) -> str:
        """Run a command that must succeed, and return its output."""
        result = self.run(*command)
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout

    def start(self, *command: str | Path) -> subprocess.Popen[str]:
        self.announce(*command)
        pipe = subprocess.PIPE
        return subprocess.Popen(
            command, cwd=self.top, env=self.environment, text=True, stdin=pipe, stdout=pipe, stderr=pipe
        )

    def git(self, *arguments: str | Path, may_fail: bool = False) -> None:
        (self.run if may_fail else self.succeed)("git", *GIT_IDENTITY, *arguments)

    def announce(self, *step: str | Path) -> None:
        """Log a step, and wait until the files that it writes are newer than all others, as after a person's pause."""
        print(f"{self.top.name}$", *step)
        probe = self.top.with_name("clock")
        deadline = time.monotonic() + TIMEOUT
        start = time.time_ns()
        probe.touch()
        while probe.stat().st_mtime_ns <= start:
            assert time.monotonic() < deadline, "the file system's clock has stopped"
            time.sleep(0.001)
            probe.touch()

    def write(self, name: str, text: str) -> None:
        self.announce(f"echo {text} > {name}")
        (self.top / name).parent.mkdir(exist_ok=True)
        (self.top / name).write_text(text + "\n")

    def touch(self, name: str) -> None:
        self.announce("touch", name)
        os.utime(self.top / name)

    def read(self, name: str) -> str | None:
        file = self.top / name
        return file.read_text() if file.exists() else None

    def is_ignored(self, path: str) -> bool:
        return (
            path.endswith(".o") or path.startswith(("app", "dist/")) or (path, self.table_kind) == ("table", "ignored")
        )

    def sources_of(self, files: Files) -> Files:
        return {path: file for path, file in files.items() if not self.is_ignored(path)}

    def library(self) -> list[str]:
        return sorted(f"lib/{file.name}" for file in self.top.glob("lib/*.c"))

    def copy(self, name: str = "copy", *, with_products: bool = True) -> Path:
        """Copy the work tree with its modification times, and return the copy's path."""
        copy = self.top.with_name(name)
        shutil.rmtree(copy, ignore_errors=True)
        products = ["*.o", "app", *["table"] * (self.table_kind == "ignored")]
        ignore = shutil.ignore_patterns(".git", "dist", *([] if with_products else products))
        return shutil.copytree(self.top, copy, symlinks=True, ignore=ignore)

    def notice_edits(self) -> Files:
        """Record what the user has written, and return the sources.

        After a change that `make` cannot notice, delete the local products, as a developer would have to.
        """
        old, new = self.seen, self.sources_of(read_files(self.top))
        self.seen = new
        self.written = self.written | {path: file.time for path, file in new.items() if file != old.get(path)}
        if is_restructured(old, new) or any(new[path].time < file.time for path, file in old.items()):
            self.restructured = time.time_ns()
            self.clean()
        return new

    def clean(self) -> None:
        self.announce("make clean")
        for path in read_files(self.top):
            if path == "app" or path.endswith(".o"):
                (self.top / path).unlink()

    def new_flags(self) -> str:
        return f"{self.owner}-{time.time_ns()}"

    def make(self, *, in_copy: bool = False) -> None:
        """Build locally, and check that no fetched file has made the build trust an outdated product."""
        expected = Expected(self.notice_edits(), self.owner, self.written)
        directory = self.copy() if in_copy else self.top
        expected.check(
            self.run("make", "-s", "test", f"FLAGS={self.new_flags()}", directory=directory), "a local build"
        )

    def edit(self, random: Random) -> None:
        name = random.choice(["a.c", "a.c", "link.c", "table.in", *self.library()[:1]])
        # The lengths vary, because a worker may delay a file that has the size and the second of its last version.
        self.write(
            name, unique_text(random, random.choice(["good", "good", "good", "bug"])) + "." * random.randrange(30)
        )

    def take_random_step(self, random: Random) -> None:
        """Do one thing that involves no worker. Git may refuse it, as it would for a developer."""
        steps = {"edit": 6, "make": 5, "touch": 3, "try": 1, "git": 5, "restructure": 3}
        match random.choices(list(steps), list(steps.values()))[0]:
            case "edit":
                self.edit(random)
            case "make":
                self.make()
            case "touch":
                self.touch(random.choice(sorted(self.notice_edits())))
            case "try":
                self.edit(random)
                self.make()
                self.git("stash", may_fail=True)
            case "git":
                switch = f"checkout --ignore-other-worktrees {random.choice(['main', 'topic'])}"
                self.git(
                    *random.choice(["commit -am change", switch, switch, "stash", "stash pop"]).split(), may_fail=True
                )
            case "restructure":
                self.restructure(random)

    def restructure(self, random: Random) -> None:
        """Change which sources there are, or change one without advancing its time."""
        new_name = f"lib/{unique_text(random, 'new')}.c"
        library = self.library()
        match random.choice(["add", "remove", "remove named", "rename", "relink", "restore"]):
            case "remove" if library:
                self.succeed("rm", random.choice(library))
            case "remove named":
                self.succeed("rm", "-f", "b.c")
            case "rename" if library:
                self.succeed("mv", random.choice(library), new_name)
            case "relink":
                self.succeed("ln", "-sf", random.choice(LINK_TARGETS), "link.c")
            case "restore":
                older = self.notice_edits()["a.c"].time - 3600 * 10**9
                self.write("a.c", unique_text(random, "backup"))
                self.announce("touch -d 'an hour before its last version' a.c")
                os.utime(self.top / "a.c", ns=(older, older))
            case _:
                self.write(new_name, "added")
        self.notice_edits()


def create_checkout(parent: Path, environment: dict[str, str], table_kind: str) -> Checkout:
    """Create a repository with the branches `main` and `topic`."""
    first = Checkout(parent / "first", environment, table_kind, "first")
    (first.top / "lib").mkdir(parents=True)
    (first.top / "Makefile").write_text(MAKEFILE)
    (first.top / ".gitignore").write_text("*.o\n/app\n/dist/\n" + "/table\n" * (table_kind == "ignored"))
    for name in ["a.c", "b.c", "lib/c.c", "lib/d.c", "table.in", *LINK_TARGETS]:
        (first.top / name).write_text(f"topic {name}\n")
    if table_kind == "committed":
        shutil.copy(first.top / "table.in", first.top / "table")
    (first.top / "link.c").symlink_to(LINK_TARGETS[0])

    first.git("init", "--template=", "-b", "topic")
    first.git("add", ".")
    first.git("commit", "-m", "topic")
    first.git("checkout", "-b", "main")
    for name in ["a.c", "table.in"]:
        first.write(name, "main")
    first.git("commit", "-am", "main")
    set_remote(first)
    return first


def add_checkout(first: Checkout, *, is_clone: bool = True) -> Checkout:
    """Create a second clone or a second work tree, which has the same job key."""
    second = Checkout(first.top.with_name("second"), first.environment, first.table_kind, "second")
    if is_clone:
        first.git("clone", "--template=", ".", second.top)
        set_remote(second)
    else:
        first.git("worktree", "add", second.top, "topic")
    return second


def set_remote(checkout: Checkout) -> None:
    # The address only decides the job key, and is never contacted.
    checkout.git("config", "remote.origin.url", f"https://git.example/{checkout.top.parent.name}")
