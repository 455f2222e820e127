"""Compares the libraries' public paths with the list in public.txt, so that a reviewer sees each new one.

`make check` runs this script on the directory with rustdoc's JSON output. With UPDATE_GOLDENFILES=1, it rewrites the list.
"""

import gc
import os
import sys
from collections.abc import Iterator
from pathlib import Path

from compare import preferred_paths
from items import Item, Workspace
from signatures import Formatter

PUBLIC_PATHS = Path(__file__).with_name("public.txt")


def member_paths(workspace: Workspace, path: str, item: Item) -> Iterator[str]:
    """Yield the paths of an item's fields, variants and methods, except those that implement a trait."""
    members = list(Formatter(workspace, item.crate, {}).members(item))
    if item.kind in ("struct", "enum"):
        for block in workspace.items(item, item.details["impls"]):
            if not block.details["trait"]:
                members += workspace.items(block, block.details["items"])

    return (f"{path}::{member.segment}" for member in members if not workspace.is_generated(member))


def public_paths(workspace: Workspace) -> set[str]:
    """Return the paths of all handwritten public items. Members are listed under only one path of their type."""
    paths: set[str] = set()
    visited: set[Item] = set()
    for path in preferred_paths(workspace):
        item = workspace.exports[path]
        if "::" in path and not workspace.is_generated(item):
            paths.add(path)
        if item not in visited:
            visited.add(item)
            paths.update(member_paths(workspace, path, item))
    return paths


def main() -> None:
    """Print the paths that were added or removed, and fail if there are any."""
    # The garbage collector would scan the large JSON documents again and again while they load.
    gc.disable()

    current = public_paths(Workspace(Path(sys.argv[1])))
    if os.environ.get("UPDATE_GOLDENFILES") == "1":
        PUBLIC_PATHS.write_text("".join(f"{path}\n" for path in sorted(current)))

    changed = current ^ set(PUBLIC_PATHS.read_text().splitlines())
    if changed:
        sys.stderr.writelines(f"{'added' if path in current else 'removed'}: {path}\n" for path in sorted(changed))
        sys.exit(
            "error: the public paths have changed. Make new items private unless another crate needs them, "
            "and then run `UPDATE_GOLDENFILES=1 make check-docs`"
        )


if __name__ == "__main__":
    main()
