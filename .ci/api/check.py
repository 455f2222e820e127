"""Checks that the public items of the released libraries still exist, with the same paths and signatures.

`make check-api` runs this script. It compares rustdoc's JSON output for the working tree with that for a release, which is
generated once for each version of Rust. "Supported interfaces" in CONTRIBUTING.md states the promise and its limits.
"""

import gc
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from compare import breaks
from items import Workspace

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "remuda/api"
TARGET = Path(os.environ.get("CARGO_TARGET_DIR") or ROOT / "target").resolve() / "api"
# The internal crates were reorganized before this release. Comparing with it covers the older items that it still had.
FIRST_RELEASE = "382ab7a2"


def entries(file: Path) -> list[str]:
    """Return the lines of a file, except comments and blank lines."""
    return [line for line in file.read_text().splitlines() if line and not line.startswith("#")]


def document(source: Path) -> Path:
    """Run rustdoc on the libraries of the workspace in `source`, and return the directory with its output."""
    environment = os.environ | {
        "CARGO_TARGET_DIR": str(TARGET),
        "CARGO_INCREMENTAL": "0",
        "RUSTDOC": str(HERE / "rustdoc"),
        "RUSTDOCFLAGS": "--cap-lints allow",
    }
    # All commits share the compiled dependencies. Their own crates have the same names, so Cargo could confuse them.
    for command in ("clean --quiet --doc", "clean --quiet --workspace", "doc --workspace --lib --no-deps"):
        if subprocess.call(["cargo", *command.split(), "--locked"], cwd=source, env=environment):
            sys.exit(f"error: `cargo {command}` failed in {source}")
    return TARGET / "doc"


def document_release(commit: str) -> Path:
    """Return the directory with rustdoc's output for a release, after generating it if it is not cached."""
    rust_version = subprocess.check_output(["rustdoc", "--version"], text=True).split()[1]
    cached = CACHE / rust_version / commit
    if cached.exists():
        return cached

    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, stdout=subprocess.PIPE, check=False)
    if archive.returncode:
        sys.exit(f"error: this clone does not have release {commit}: fetch its whole history")

    cached.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=cached.parent) as directory:
        source = Path(directory)
        subprocess.run(["tar", "-x"], cwd=source, input=archive.stdout, check=True)
        # This configuration lets the release use the RocksDB that .ci/native has compiled.
        if (ROOT / ".cargo").exists():
            shutil.copytree(ROOT / ".cargo", source / ".cargo", dirs_exist_ok=True)

        # The rename is atomic, so an interrupted run cannot leave a partial result in the cache.
        shutil.copytree(document(source), source / "output")
        (source / "output").rename(cached)
    return cached


def main() -> None:
    """Print each break that exceptions.txt does not list, and each exception that is no longer needed."""
    # The garbage collector would scan the large JSON documents again and again while they load.
    gc.disable()

    commits = {name: commit for commit, name in map(str.split, entries(ROOT / "tests/releases"))}
    releases = list(commits)
    current = Workspace(document(ROOT))

    found: dict[str, str] = {}
    for release in releases[releases.index(FIRST_RELEASE) :]:
        released = Workspace(document_release(commits[release]))
        found |= {f"{release} {path}": change for path, change in breaks(released, current)}
        print(f"compared {len(released.exports)} paths of release {release}, with their members")

    exceptions = set(entries(HERE / "exceptions.txt"))
    problems = [f"{item}: {found[item]}" for item in sorted(found.keys() - exceptions)]
    problems += [f"{item}: not broken, so remove it from exceptions.txt" for item in sorted(exceptions - found.keys())]
    if problems:
        print(*problems, sep="\n", flush=True)
        sys.exit(
            'error: the API check failed: see "Supported interfaces" in CONTRIBUTING.md for how to restore an item'
        )
    print(f"no released item has changed, apart from the {len(exceptions)} entries of .ci/api/exceptions.txt")


if __name__ == "__main__":
    main()
