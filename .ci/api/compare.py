"""Finds the public items of one commit that another commit has removed or changed."""

from collections import Counter
from collections.abc import Iterator

from items import Item, Workspace
from signatures import Formatter


def preferred_paths(workspace: Workspace) -> list[str]:
    """Return all exported paths, with the shortest paths within each item's own crate first."""
    exports = workspace.exports
    return sorted(exports, key=lambda path: (not path.startswith(exports[path].crate), path.count("::"), path))


def shared_names(old: Workspace, new: Workspace) -> tuple[dict[Item, str], dict[Item, str]]:
    """Name the items of both commits. Two items have the same name if one path leads to both."""
    uses = Counter(item.name for item in set(old.exports.values()))
    old_names: dict[Item, str] = {}
    new_names: dict[Item, str] = {}
    for path in preferred_paths(old):
        item = old.exports[path]
        if path in new.exports and item not in old_names and item.kind != "opaque":
            old_names[item] = new_names.setdefault(new.exports[path], item.name if uses[item.name] == 1 else path)
    return old_names, new_names


def required_members(formatter: Formatter, item: Item) -> set[str]:
    """Return the members that every implementation of a trait must define. Other items have none."""
    if item.kind != "trait":
        return set()
    return {each.name for each in formatter.members(item) if not any(map(each.details.get, ("has_body", "value")))}


def breaks(old: Workspace, new: Workspace) -> Iterator[tuple[str, str]]:
    """Yield the path of each item of `old` that `new` has removed or changed, and what happened to it."""
    old_names, new_names = shared_names(old, new)
    compared: set[tuple[Item, Item | None]] = set()

    for path in preferred_paths(old):
        before = old.exports[path]
        after = new.exports.get(path)
        if after is None:
            yield path, "removed"
            continue
        if (before, after) in compared:
            continue
        compared.add((before, after))

        old_formatter = Formatter(old, before.crate, old_names)
        new_formatter = Formatter(new, after.crate, new_names)
        if added := required_members(new_formatter, after) - required_members(old_formatter, before):
            yield path, f"now requires {sorted(added)}"

        current = dict(new_formatter.signatures(after))
        for suffix, signature in dict(old_formatter.signatures(before)).items():
            if suffix not in current:
                yield path + suffix, "removed"
            elif current[suffix] not in (signature, f"const {signature}"):
                yield path + suffix, f"changed\n    was: {signature}\n    now: {current[suffix]}"
