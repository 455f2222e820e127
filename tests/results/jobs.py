"""Runs `make` on a worker, and checks its output, what it has rebuilt and what its fetch has done to the checkout."""

import signal
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path, PurePath

from checkouts import (
    TIMEOUT,
    Checkout,
    Expected,
    File,
    Files,
    contents,
    is_restructured,
    read_files,
    regenerates_table,
    table_text,
)
from remuda_testbed.wait import until

JOB_NUMBERS = count()
Result = subprocess.CompletedProcess[str]


@dataclass
class Pool:
    """The jobs that one project's checkouts have run, as far as they decide what the next job may reuse."""

    # The options of each lease.
    options: list[str] = field(default_factory=list)
    # The prefix of the objects' paths on a worker.
    build_directory: str = ""
    last_on_worker: dict[int, "Job"] = field(default_factory=dict)
    last_of_owner: dict[str, "Job"] = field(default_factory=dict)
    # For each owner, the time of the last event after which no earlier object may be used.
    cleaned: dict[str, int] = field(default_factory=dict)


@dataclass
class Lease:
    """A held lease, with the flags of the builds that have run in it."""

    worker: int
    option: str
    flags: list[str] = field(default_factory=list)


@contextmanager
def hold(checkout: Checkout, worker: int, *options: str) -> Iterator[Lease]:
    """Hold a worker, as a colleague or the user does with `remuda acquire`."""
    lease = Lease(worker, f"--lease-file={checkout.top.with_name('lease')}")
    checkout.succeed("remuda", "acquire", f"--pool=default/w-{worker}", "--wait=1m", "--ttl=5m", lease.option, *options)
    try:
        yield lease
    finally:
        checkout.succeed("remuda", "return", lease.option)


@contextmanager
def running(checkout: Checkout, *command: str) -> Iterator[subprocess.Popen[str]]:
    """Start a client. If a check fails, let its job finish, so that the next test gets the worker."""
    with checkout.start(*command) as process, ExitStack() as stack:
        stack.callback(process.kill)
        stack.callback(lambda: process.poll() is None and finish(process))
        yield process


def finish(process: subprocess.Popen[str], line: str = "") -> Result:
    stdout, stderr = process.communicate(line, TIMEOUT)
    return Result(process.args, process.returncode, stdout, stderr)


def wait_for_start(process: subprocess.Popen[str]) -> None:
    assert process.stdout
    assert process.stdout.readline() == "started\n", finish(process).stderr


class Job:
    """One `make` on a worker. Creating it records the state of the checkout, so submit it before any other step."""

    def __init__(
        self, pool: Pool, checkout: Checkout, goals: str = "test", *, on: int | Lease = 1, fetch: Sequence[str] = ()
    ) -> None:
        self.pool = pool
        self.checkout = checkout
        self.goals = goals
        self.lease = on if isinstance(on, Lease) else None
        self.worker = on.worker if isinstance(on, Lease) else on
        self.patterns = fetch
        self.name = f"job{next(JOB_NUMBERS)}"
        self.preparation = ""
        self.messages = ""
        self.app = ""
        self.built_with: dict[str, str] = {}

        self.sent = checkout.notice_edits()
        self.produced = dict(self.sent)
        self.app_at_start = read_files(checkout.top).get("app")

        previous = pool.last_of_owner.get(checkout.owner)
        if previous and is_restructured(previous.sent, self.sent):
            self.forbid_older_objects()
        self.expected = Expected(self.produced, checkout.owner, checkout.written, pool.cleaned.get(checkout.owner, 0))
        if "clean" in goals:
            self.forbid_older_objects()
        self.submitted = time.time_ns()
        self.flags = checkout.new_flags()
        if self.lease:
            self.lease.flags.append(self.flags)

        self.repeats = previous if previous is pool.last_on_worker.get(self.worker) else None
        pool.last_of_owner[checkout.owner] = pool.last_on_worker[self.worker] = self

    def forbid_older_objects(self) -> None:
        self.pool.cleaned[self.checkout.owner] = time.time_ns()

    def patch(self, path: str, text: str) -> "Job":
        """Make the job change a source before it builds, as a formatter or a generator does."""
        self.preparation = f"echo {text} > {path};"
        self.produced[path] = File(text, 0)
        return self

    def move(self, path: str, new_path: str | None) -> "Job":
        """Make the job rename a source before it builds, or delete it if there is no `new_path`."""
        self.preparation = (f"mv {path} {new_path};" if new_path else f"rm {path};") + " rm -f app;"
        file = self.produced.pop(path)
        if new_path:
            self.produced[new_path] = file
        return self

    def command(self, *options: str, script: str = "{}") -> list[str]:
        """Return the command line, with the build in place of the braces in `script`."""
        build = f"{self.preparation} make -s {self.goals} FLAGS={self.flags} OUT={self.pool.build_directory}"
        run = ["run", f"--pool=default/w-{self.worker}", f"--job={self.name}", *self.pool.options]
        start = ["exec", self.lease.option] if self.lease else run
        fetch = [f"--fetch={pattern}" for pattern in self.patterns]
        return ["remuda", *start, ".", *fetch, *options, "--", "sh", "-c", script.format(build)]

    def run(self) -> "Job":
        with self.fetching():
            self.check_output(self.checkout.run(*self.command()))
        return self

    def run_during(self, steps: Callable[[], object]) -> None:
        """Take local steps after the upload and before the build."""
        with running(self.checkout, *self.command(script="echo started; read line; {}")) as process:
            wait_for_start(process)
            steps()
            with self.fetching():
                self.check_output(finish(process, "\n"))

    def run_queued(self, steps: Callable[[], object]) -> None:
        """Take local steps while the job waits for a worker that a colleague holds."""
        with ExitStack() as outer:
            with hold(self.checkout, self.worker):
                process = outer.enter_context(running(self.checkout, *self.command()))
                until(self.is_known, what="the job to be queued", max_pause=0.02)
                steps()
                outer.enter_context(self.fetching())
            self.check_output(finish(process))

    def is_known(self) -> bool:
        return self.checkout.run("remuda", "jobs", self.name).returncode == 0

    def run_and_stop(self, signal_number: signal.Signals | None, *, exits_cleanly: bool = False) -> None:
        """Stop the job when it has written half of an object, with a signal to the client or else with `remuda stop`."""
        trap = "trap 'exit 0' INT TERM; " * exits_cleanly
        script = f"{trap}{{}} >&2; echo half > {self.pool.build_directory}a.o; echo started; read line"
        with running(self.checkout, *self.command(script=script)) as process:
            wait_for_start(process)
            if signal_number:
                self.checkout.announce("kill", signal_number.name)
                process.send_signal(signal_number)
            else:
                self.checkout.succeed("remuda", "stop", self.name)
            process.wait(TIMEOUT)
        self.forbid_older_objects()

    def detach(self) -> "Job":
        self.checkout.succeed(*self.command("--detach"))
        return self

    def fetch(self) -> None:
        """Wait for a detached job, and fetch its results."""
        self.check_output(self.checkout.run("remuda", "logs", "-f", self.name))
        with self.fetching():
            fetched = self.checkout.run("remuda", "fetch", self.name)
            print(fetched.stderr, end="")
            self.messages = fetched.stderr
            assert fetched.returncode == 0, "the fetch failed"

    def check_output(self, result: Result) -> None:
        self.messages = result.stderr
        if "test" not in self.goals:
            assert result.returncode == (2 if self.goals == "typo" else 0), result.stderr
            return

        self.built_with = self.expected.check(result, "a remote build")
        self.app = " ".join(result.stdout.split())
        if self.repeats and self.has_the_project_of(self.repeats) and "clean" not in self.goals:
            self.check_nothing_was_rebuilt(self.repeats)

    def has_the_project_of(self, previous: "Job") -> bool:
        """Return whether `previous` has built the same sources, and nobody has written any of them since."""
        if previous.preparation or self.preparation or not previous.built_with:
            return False
        # A worker does not keep a job's version of a file that git sees, nor the products that may rely on it.
        if self.checkout.table_kind != "ignored" and regenerates_table(previous.sent):
            return False
        is_same_place = previous.checkout is self.checkout and previous.lease is self.lease
        has_same_contents = all(contents(previous.sent, path) == contents(self.sent, path) for path in self.sent)
        has_same_paths = previous.sent.keys() == self.sent.keys()
        return (
            is_same_place
            and has_same_paths
            and has_same_contents
            and previous.expected.written == self.expected.written
        )

    def check_nothing_was_rebuilt(self, previous: "Job") -> None:
        # A job starts without the products that it requests.
        products = {name: name.removesuffix(".c") + ".o" for name in self.built_with if name != "app"}
        kept = [name for name, product in products.items() if not self.requests(product)]
        keeps_table = "table" in self.sent or not self.requests("table")
        if len(kept) == len(products) and keeps_table and not self.requests("app"):
            kept.append("app")
        assert all(self.built_with[name] == previous.built_with[name] for name in kept), (
            "an unchanged project is rebuilt"
        )

    def requests(self, path: str) -> bool:
        paths = [PurePath("/", path), *PurePath("/", path).parents]
        return any(pattern == "." or each.match(f"/{pattern}") for pattern in self.patterns for each in paths)

    @contextmanager
    def fetching(self) -> Iterator[None]:
        """Check what the block does to the checkout, and then that a local build is right."""
        checkout = self.checkout
        table = table_text(checkout.notice_edits())
        before = read_files(checkout.top)
        yield
        after = read_files(checkout.top)

        conflicts = {}
        for path in [path for path in after if path.endswith(f".{self.name}")]:
            conflicts[path.removesuffix(f".{self.name}")] = after.pop(path)
            (checkout.top / path).unlink()
        if not self.patterns:
            assert after == before, "a job that fetches nothing has changed the checkout"
            return

        for path in sorted(before.keys() | after.keys()):
            if contents(before, path) != contents(after, path):
                self.check_change(path, before, after)
        self.check_results_arrived(before, after, conflicts)

        sources = checkout.sources_of(after)
        assert table_text(sources) in (table, sources["table.in"].text), "an outdated table counts as up to date"
        # A local build would not notice these changes either if the job had run in the checkout.
        has_lost_source = is_restructured(checkout.seen, sources) and contents(before, "app") == contents(after, "app")
        if has_lost_source or checkout.restructured > self.submitted:
            checkout.clean()
        checkout.seen = sources
        # The fetch may have dated the user's later edits after its results, even if a later job has built them.
        if checkout.written != self.expected.written:
            self.pool.last_on_worker.clear()
        # If the job has rewritten a touched source, its own object is up to date, as after a local run.
        rewritten = (path for path in checkout.written if contents(before, path) != contents(after, path))
        checkout.written = checkout.written | {path: min(checkout.written[path], self.submitted) for path in rewritten}
        checkout.make(in_copy=True)

    def check_change(self, path: str, before: Files, after: Files) -> None:
        """Check a file that the fetch has created, replaced or deleted."""
        assert self.requests(path), f"a file was fetched without a request: {path}"
        if not self.checkout.is_ignored(path):
            is_saved = path not in self.sent and self.is_saved(before, path)
            assert is_saved or contents(before, path) in (contents(self.sent, path), None), (
                f"a local change is lost: {path}"
            )

        if path not in after:
            assert path in self.sent.keys() - self.produced.keys(), (
                f"a file is gone that the job did not delete: {path}"
            )
            assert self.is_saved(before, path), f"a deleted file was not saved: {path}"
        elif path == "table":
            is_generated = "test" in self.goals and regenerates_table(self.sent)
            assert self.lease or (is_generated and after[path].text == table_text(self.sent)), (
                "another job's table came"
            )
        elif self.checkout.is_ignored(path):
            own_flags = self.lease.flags if self.lease else [self.flags]
            assert after[path].text.split()[-1] in own_flags, f"another job's file was fetched: {path}"
        else:
            assert contents(after, path) == contents(self.produced, path) != contents(self.sent, path), (
                f"a local change was undone: {path}"
            )

    def check_results_arrived(self, before: Files, after: Files, conflicts: Files) -> None:
        for path in filter(self.requests, self.sent.keys() | self.produced.keys()):
            if contents(self.produced, path) != contents(self.sent, path) and before.get(path) == self.sent.get(path):
                assert contents(after, path) == contents(self.produced, path), (
                    f"the job's change did not arrive: {path}"
                )

        if self.app and self.requests("app"):
            is_conflict = "app" in conflicts and before.get("app") != self.app_at_start
            assert contents(conflicts if is_conflict else after, "app") == self.app, "the job's product did not arrive"

    def is_saved(self, before: Files, path: str) -> bool:
        """Return whether the version of `path` from before the fetch is among the replaced files."""
        replaced = Path(self.checkout.environment["XDG_STATE_HOME"], "remuda/replaced")
        return any(file.text == contents(before, path) for file in read_files(replaced).values())
