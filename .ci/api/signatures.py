"""Formats the signatures of items as text that is equal in two commits if callers see no difference."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace

from items import Item, Json, Workspace, variant

# The compiler derives these traits from private fields, or for its own use. `Send` and `Sync` are compared.
IGNORED_TRAITS = {
    "Freeze",
    "RefUnwindSafe",
    "StructuralPartialEq",
    "TrivialClone",
    "Unpin",
    "UnsafeUnpin",
    "UnwindSafe",
}


def angled(parts: Iterable[str]) -> str:
    """Join generic arguments in angle brackets, which are omitted if there are none."""
    text = ", ".join(parts)
    return f"<{text}>" if text else ""


@dataclass(frozen=True)
class Formatter:
    """Formats the items of one crate. It expands type aliases, and omits the names of parameters and lifetimes."""

    workspace: Workspace
    crate: str
    # The name to print for each exported type or trait. A renamed or moved item gets the same name in both commits.
    names: dict[Item, str]
    # The types to substitute for `Self` and for the parameters of a type alias.
    substitutions: dict[str, str] = field(default_factory=dict)

    def signatures(self, item: Item) -> Iterator[tuple[str, str]]:
        """Yield the signatures of an item and of its members, each after the text to append to the item's path."""
        yield "", self.signature(item)

        for member in self.members(item):
            for suffix, signature in self.signatures(member):
                yield f"::{member.segment}{suffix}", signature

        if item.kind in ("struct", "enum", "trait"):
            ids = item.details["implementations" if item.kind == "trait" else "impls"]
            for block in self.workspace.items(item, ids):
                yield from self.impl_block(block)

    def members(self, item: Item) -> Iterator[Item]:
        """Yield the public fields, the variants or the trait items of an item."""
        if item.kind in ("struct", "variant"):
            shape, content = variant(item.details["kind"])
            if content:
                yield from self.workspace.items(item, content if shape == "tuple" else content["fields"])
        elif item.kind in ("enum", "trait"):
            yield from self.workspace.items(item, item.details["variants" if item.kind == "enum" else "items"])

    def impl_block(self, block: Item) -> Iterator[tuple[str, str]]:
        """Yield the methods of an inherent `impl`, or the bounds and associated types of a trait's `impl`."""
        details = block.details
        if details["blanket_impl"] or details["is_negative"]:
            return

        owner = self.type(details["for"])
        inner = replace(self, substitutions={"Self": owner})
        bounds = inner.generics(details["generics"])
        members = self.workspace.items(block, details["items"])

        if not details["trait"]:
            for member in members:
                yield f"::{member.segment}", inner.signature(member) + (bounds and f" in impl{bounds}")
        elif (trait := inner.path(details["trait"])) not in IGNORED_TRAITS:
            types = sorted(f"; {each.name}: {inner.signature(each)}" for each in members if each.kind == "assoc_type")
            yield f" (impl {trait} for {owner})", f"impl{bounds}{''.join(types)}"

    def signature(self, item: Item) -> str:
        """Format an item without its members."""
        details = item.details
        match item.kind:
            case "function":
                qualifiers = "".join(
                    f"{word} " for word in ("const", "async", "unsafe") if details["header"][f"is_{word}"]
                )
                return f"{qualifiers}fn{self.generics(details['generics'])}{self.function(details['sig'])}"
            case "struct" | "enum":
                return item.kind + self.generics(details["generics"])
            case "trait":
                return f"trait{self.generics(details['generics'])}: {self.bounds(details['bounds'])}"
            case "variant":
                return f"{variant(details['kind'])[0]} variant"
            case "struct_field":
                return self.type(details)
            case "constant" | "static" | "assoc_const" | "type_alias":
                return self.type(details["type"])
            case "assoc_type":
                return self.type(details["type"]) if details["type"] else self.bounds(details["bounds"])
            case "module" | "macro" | "opaque":
                return item.kind
        raise ValueError(f"cannot format {item.name}, an item of kind {item.kind}")

    def function(self, signature: Json) -> str:
        """Format the parameters and the result of a function."""
        inputs = (("self: " if name == "self" else "") + self.type(each) for name, each in signature["inputs"])
        return f"({', '.join(inputs)}) -> {self.type(signature['output'])}"

    def type(self, value: Json) -> str:
        """Format a type. `None` is the result of a function that returns nothing."""
        kind, content = variant(value or {"tuple": []})
        match kind:
            case "resolved_path":
                return self.path(content)
            case "generic" | "primitive":
                return self.substitutions.get(content, str(content))
            case "borrowed_ref" | "raw_pointer":
                sign = "*" if kind == "raw_pointer" else "&'static " if content["lifetime"] == "'static" else "&"
                return sign + ("mut " if content["is_mutable"] else "") + self.type(content["type"])
            case "tuple":
                return f"({', '.join(map(self.type, content))})"
            case "slice":
                return f"[{self.type(content)}]"
            case "array":
                return f"[{self.type(content['type'])}; {content['len']}]"
            case "impl_trait":
                return f"impl {self.bounds(content)}"
            case "dyn_trait":
                return "dyn " + " + ".join(sorted(self.path(each["trait"]) for each in content["traits"]))
            case "function_pointer":
                return f"fn{self.function(content['sig'])}"
            case "qualified_path":
                return f"{self.type(content['self_type'])}::{content['name']}"
        raise ValueError(f"cannot format the type {value}")

    def path(self, path: Json) -> str:
        """Format a named type or trait with its generic arguments."""
        target = self.workspace.resolve(self.crate, path["id"])
        arguments = list(self.arguments(path["args"])) if path["args"] else []
        if target.kind != "type_alias":
            return self.names.get(target, target.name) + angled(arguments)

        parameters = [each["name"] for each in target.details["generics"]["params"] if "lifetime" not in each["kind"]]
        substitutions = dict(zip(parameters, arguments, strict=False))
        return replace(self, crate=target.crate, substitutions=substitutions).type(target.details["type"])

    def arguments(self, arguments: Json) -> Iterator[str]:
        """Yield the generic arguments of a path, except lifetimes."""
        kind, content = variant(arguments)
        if kind == "parenthesized":
            yield f"{self.type({'tuple': content['inputs']})} -> {self.type(content['output'])}"
            return

        for kind, argument in map(variant, content["args"]):
            if kind != "lifetime":
                yield self.type(argument) if kind == "type" else argument["expr"]
        for constraint in content["constraints"]:
            kind, binding = variant(constraint["binding"])
            yield f"{constraint['name']} = {self.type(binding['type']) if kind == 'equality' else self.bounds(binding)}"

    def bounds(self, bounds: list[Json]) -> str:
        """Format trait bounds and `'static` in alphabetical order."""
        parts = []
        for kind, bound in map(variant, bounds):
            if kind == "trait_bound":
                parts.append(("?" if bound["modifier"] == "maybe" else "") + self.path(bound["trait"]))
            elif bound == "'static":
                parts.append(bound)
        return " + ".join(sorted(parts))

    def generics(self, generics: Json) -> str:
        """Format generic parameters, with the bounds of the `where` clause moved next to them."""
        bounds: dict[str, list[Json]] = {}
        for parameter in generics["params"]:
            kind, content = variant(parameter["kind"])
            # A synthetic parameter repeats an `impl Trait` argument.
            if kind != "lifetime" and not content.get("is_synthetic"):
                bounds[parameter["name"]] = list(content.get("bounds", []))

        for kind, predicate in map(variant, generics["where_predicates"]):
            if kind == "bound_predicate":
                bounds.setdefault(self.type(predicate["type"]), []).extend(predicate["bounds"])
        return angled(f"{name}: {self.bounds(each)}".removesuffix(": ") for name, each in bounds.items())
