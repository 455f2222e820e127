"""Reads the public items of a workspace from rustdoc's JSON, whose format the crate `rustdoc-types` documents."""

import json
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

Json = Any

# A function or a macro may have the same path as a module or a type, so their paths end with these marks.
PATH_SUFFIXES = {"function": "()", "macro": "!"}


def variant(value: Json) -> tuple[str, Json]:
    """Split a serialized Rust enum into the name of its variant and the content."""
    return (value, None) if isinstance(value, str) else next(iter(value.items()))


@dataclass(frozen=True)
class Item:
    """A module, type, function or other item. The crate and the id identify it within one workspace."""

    crate: str
    id: int
    name: str = field(compare=False)
    kind: str = field(compare=False)
    details: Json = field(compare=False)

    @property
    def segment(self) -> str:
        """The last part of the item's path."""
        return self.name + PATH_SUFFIXES.get(self.kind, "")


class Workspace:
    """The libraries of one commit. `exports` has their public items, under every path that a program can import."""

    def __init__(self, directory: Path) -> None:
        # The harness only shares code between this commit's tests, so its items are no promise.
        files = sorted(file for file in directory.glob("*.json") if file.stem != "remuda_harness")
        self._crates = {file.stem: json.loads(file.read_bytes()) for file in files}
        if not self._crates:
            raise SystemExit(f"error: {directory} has no output of rustdoc: delete it and try again")

        self._definitions = {
            (summary["kind"], *summary["path"]): self.item(crate, int(item_id))
            for crate, document in self._crates.items()
            for item_id, summary in document["paths"].items()
            if summary["crate_id"] == 0 and item_id in document["index"]
        }

        self.exports: dict[str, Item] = {}
        for crate, document in self._crates.items():
            self._export(crate, self.item(crate, document["root"]))

    def item(self, crate: str, item_id: int) -> Item:
        """Return an item that `crate` defines."""
        entry = self._crates[crate]["index"][str(item_id)]
        return Item(crate, item_id, entry["name"], *variant(entry["inner"]))

    def resolve(self, crate: str, item_id: int) -> Item:
        """Return the item that `crate` refers to. If it is private or belongs to a dependency, its kind is `opaque`."""
        document = self._crates[crate]
        if str(item_id) in document["index"]:
            return self.item(crate, item_id)

        summary = document["paths"][str(item_id)]
        path = summary["path"]
        name = path[-1] if path[0] in ("core", "alloc", *self._crates) else f"{path[0]}::{path[-1]}"
        return self._definitions.get((summary["kind"], *path)) or Item(crate, item_id, name, "opaque", None)

    def follow_alias(self, item: Item) -> Item:
        """Return the type that `pub type Old = New` stands for, or else the item itself."""
        if item.kind == "type_alias" and (path := item.details["type"].get("resolved_path")):
            arguments = path["args"]["angle_bracketed"]["args"] if path["args"] else []
            target = self.resolve(item.crate, path["id"])
            if target.kind != "opaque" and all(
                "lifetime" in each or "generic" in each.get("type", {}) for each in arguments
            ):
                return self.follow_alias(target)
        return item

    def _export(self, path: str, item: Item) -> None:
        self.exports[path] = self.follow_alias(item)
        if item.kind == "module":
            for segment, child in self._children(item).items():
                self._export(f"{path}::{segment}", child)

    def _children(self, module: Item) -> dict[str, Item]:
        """Return what a module exports. As in Rust, its own names take precedence over those of `pub use other::*`."""
        named: dict[str, Item] = {}
        globbed: dict[str, Item] = {}
        for child in self.items(module, module.details["items"]):
            if child.kind != "use":
                named[child.segment] = child
                continue

            target = self.resolve(child.crate, child.details["id"])
            if child.details["is_glob"] and target.kind == "enum":
                globbed |= {each.segment: each for each in self.items(target, target.details["variants"])}
            elif child.details["is_glob"]:
                globbed |= self._children(target)
            else:
                named[child.details["name"] + PATH_SUFFIXES.get(target.kind, "")] = target
        return globbed | named

    def items(self, parent: Item, ids: list[int | None]) -> Iterator[Item]:
        """Yield the public children of `parent` that have these ids. `None` stands for a private field."""
        index = self._crates[parent.crate]["index"]
        for item_id in ids:
            # Variants, trait items and `impl` blocks have the visibility `default`.
            if item_id is not None and index[str(item_id)]["visibility"] in ("public", "default"):
                yield self.item(parent.crate, item_id)

    def is_generated(self, item: Item) -> bool:
        """Return `True` if a build script wrote the item, as it does the protocol's types."""
        span = self._crates[item.crate]["index"].get(str(item.id), {}).get("span")
        return span is not None and Path(span["filename"]).parent.name == "out"
