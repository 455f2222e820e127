"""Runs generated jobs both locally and through Remuda, and compares their output, exit status and files.

The local run uses a clean copy of the files that git sees. Each difference that `check_file` permits is listed under
"Fetch results" in `docs/guides/projects.md`. REMUDA_SEEDS sets the number of seeds.
"""

import os
import re
import shutil
import subprocess
import time
from dataclasses import dataclass
from fnmatch import fnmatch
from pathlib import Path
from random import Random
from typing import NamedTuple

import pytest

import generate
import remuda

STEPS = 4
TIMEOUT = 60
EMPTY_START = re.compile(r"\A.*starts in an empty directory, because.*\n")


class File(NamedTuple):
    contents: bytes
    is_executable: bool


class Versions(NamedTuple):
    """The versions of one path. Each is None if the file did not exist."""

    at_start: File | None
    sent: File | None
    produced: File | None
    before_fetch: File | None
    after_fetch: File | None


@dataclass
class Fetch:
    """The messages of a fetch, and the places where it may have stored further files."""

    messages: str
    conflict_copies: dict
    backups: set

    def says(self, path, text):
        return f"{path}: {text}" in self.messages


def snapshot(top):
    files = (file for file in top.rglob("*") if file.is_file() and ".git" not in file.parts)
    return {str(file.relative_to(top)): File(file.read_bytes(), bool(file.stat().st_mode & 0o100)) for file in files}


def run(environment, directory, *command):
    options = {"env": environment, "input": "", "capture_output": True, "text": True, "timeout": TIMEOUT}
    return subprocess.run(command, cwd=directory, check=False, **options)


def clean_copy(project, copy):
    for path in snapshot(project):
        if not generate.is_ignored(path):
            (copy / path).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(project / path, copy / path)
    return copy


def check_output(local, remote):
    """Compare two runs, and return the messages that Remuda printed after the job's own standard error."""
    assert remote.returncode == local.returncode, f"wrong status: {remote.stderr}"
    assert remote.stdout.count("imported") <= local.stdout.count("imported"), "a deleted package still exists"
    stderr = EMPTY_START.sub("", remote.stderr, count=1)
    is_complete = remote.stdout == local.stdout and stderr.startswith(local.stderr)
    assert is_complete, f"wrong output: {remote.stdout[-200:]!r}, {remote.stderr!r}"
    assert "not collected" not in remote.stderr
    return stderr.removeprefix(local.stderr)


def check_file(path, file, fetch):
    """Check one requested path after a fetch."""
    copy = fetch.conflict_copies.get(path)
    is_users = file.before_fetch and file.before_fetch.contents.startswith(b"user") and file.before_fetch != file.sent

    if file.produced == file.sent:
        assert (file.after_fetch, copy) == (file.before_fetch, None), f"not a result of this job: {path}"
        return

    if not file.produced:
        is_unchanged = file.before_fetch == file.sent
        assert file.after_fetch == (None if is_unchanged else file.before_fetch), f"wrong deletion: {path}"
        assert not is_unchanged or file.sent in fetch.backups, f"a deleted file was not saved: {path}"
        assert not copy
        return

    if file.before_fetch in (file.at_start, file.produced, None) and not copy:
        assert file.after_fetch == file.produced, f"missing result: {path}"
        if is_users and file.before_fetch != file.produced:
            assert file.before_fetch in fetch.backups, f"the user's file is lost: {path}"
            assert fetch.says(path, "was replaced")
    elif copy:
        assert (file.after_fetch, copy) == (file.before_fetch, file.produced), f"wrong conflict: {path}"
        assert fetch.says(path, "was modified locally")
    else:
        # Both sides changed the file, and one side's version includes the other's change of mode.
        contents = {file.before_fetch.contents, file.produced.contents} - {file.sent and file.sent.contents}
        assert {file.after_fetch.contents} == contents, f"a change is lost: {path}"
        assert file.after_fetch.is_executable == file.produced.is_executable == file.before_fetch.is_executable


class Step:
    """One job, with the local run that it is compared with."""

    def __init__(self, environment, random, project, name):
        self.environment = environment
        self.random = random
        self.project = project
        self.name = name
        self.command = ["bash", "-c", generate.job(random)]
        self.start = random.choice([".", "sub"])

        generate.edit(random, project)
        self.at_start = snapshot(project)
        self.before_fetch = self.at_start
        self.touched = set()
        copy = clean_copy(project, project.with_name(name))
        self.sent = snapshot(copy)
        self.local = run(environment, copy / self.start, *self.command)
        self.produced = snapshot(copy)
        print(f"--- {name} in {self.start}\n{self.command[2]}")

    def edit_during_job(self):
        began = time.time() - 0.02
        generate.edit(self.random, self.project)
        self.before_fetch = snapshot(self.project)
        self.touched = {path for path in self.before_fetch if (self.project / path).stat().st_ctime > began}

    def run_attached(self, command):
        pipes = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.PIPE)
        directory = self.project / self.start
        with subprocess.Popen(command, cwd=directory, env=self.environment, text=True, **pipes) as process:
            first_line = process.stdout.readline()
            self.edit_during_job()
            stdout, stderr = process.communicate("\n", TIMEOUT)
        remote = subprocess.CompletedProcess(command, process.returncode, first_line + stdout, stderr)
        return check_output(self.local, remote)

    def run_detached(self, command):
        run(self.environment, self.project / self.start, *command).check_returncode()
        self.edit_during_job()
        assert not check_output(self.local, run(self.environment, self.project, "remuda", "logs", "-f", self.name))

        other = self.project.with_name("other")
        untouched = snapshot(other)
        directory = self.random.choice([self.project, self.project / "sub", other])
        fetched = run(self.environment, directory, "remuda", "fetch", self.name)
        assert snapshot(other) == untouched, "the fetch changed another project"
        assert fetched.returncode == 0, fetched.stderr
        return fetched.stderr

    def compare_command_line(self, *, detach):
        patterns = self.random.choice([["."], ["."], ["out"], ["out/*.xml", "app", "sub"]])
        flags = [f"--fetch={os.path.relpath(pattern, self.start)}" for pattern in patterns]
        flags += ["--pool=default/w-1"] + ["--no-cache"] * (self.random.randrange(5) == 0) + ["--detach"] * detach
        print(flags)
        command = ["remuda", "run", ".", "--job", self.name, "-e", "LC_ALL", *flags, "--", *self.command]
        messages = self.run_detached(command) if detach else self.run_attached(command)
        print(messages)

        after = snapshot(self.project)
        suffix = f".{self.name}"
        copies = {path.removesuffix(suffix): after.pop(path) for path in list(after) if path.endswith(suffix)}
        assert copies.keys() <= self.touched, "a conflict without a local change"
        backups = snapshot(Path(self.environment["XDG_STATE_HOME"], "remuda/replaced"))
        fetch = Fetch(messages, copies, set(backups.values()))

        trees = [self.at_start, self.sent, self.produced, self.before_fetch, after]
        for path in sorted(set().union(*trees)):
            file = Versions(*(tree.get(path) for tree in trees))
            if any(pattern == "." or fnmatch(f"{path}/", f"{pattern}/*") for pattern in patterns):
                check_file(path, file, fetch)
            else:
                assert file.after_fetch == file.before_fetch, f"not requested: {path}"

    def compare_python(self, endpoints):
        source = clean_copy(self.project, self.project.with_name(f"{self.name}-upload"))
        target = self.project.with_name(f"{self.name}-download")
        with remuda.connect(endpoints) as client, client.lease(wait=TIMEOUT) as worker:
            worker.upload(source, "project")
            options = {"env": {"LC_ALL": "C"}, "input": "", "capture_output": True, "text": True, "timeout": TIMEOUT}
            remote = worker.run(self.command, cwd=f"project/{self.start}", **options)
            worker.download("project", target)

        assert not check_output(self.local, remote)
        assert snapshot(target) == self.produced


@pytest.mark.parametrize("seed", range(int(os.environ.get("REMUDA_SEEDS", "6"))))
def test_a_job_gives_the_same_results_as_a_local_run(dev, directory, environment, seed):
    random = Random(seed)
    project = directory / "project"
    for top in (project, project.with_name("other")):
        generate.create_project(random, top)
        run(environment, top, "git", "init").check_returncode()

    for number in range(STEPS):
        step = Step(environment, random, project, f"seed-{seed}-{number}")
        if random.randrange(6) == 0:
            step.compare_python(dev.endpoints)
        else:
            step.compare_command_line(detach=random.choice([False, True]))
