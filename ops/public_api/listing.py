"""Describes every public item of a crate in one line, for the lists in `lists/`."""

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import replace

from .impls import is_checked_trait, trait_bound
from .rustdoc import Api, Crate, Definition, Json, untag
from .syntax import Renderer
from .third_party import FACADES, PRELUDE_NAMES

TYPE_KINDS = ("struct", "enum", "union", "type_alias", "trait")


def display_paths(api: Api) -> dict[Definition, str]:
    """Returns the path by which the lists name each item. It stays the same if the item moves behind a re-export."""

    def display(definition: Definition) -> str:
        crate, *modules = definition[0]
        if crate in api.exports:
            return "::".join([crate, "_", *modules[-1:]])
        if FACADES.get(crate, crate) != "std":
            return "::".join(definition[0])
        # The inner modules of the standard library change between toolchains.
        path = "::".join(["std", *modules[:-1][:1], *modules[-1:]])
        return PRELUDE_NAMES.get(path, path)

    definitions = (definition for crate in api.crates for definition in crate.definitions.values())
    return {definition: display(definition) for definition in definitions} | api.preferred_paths


def crate_lines(api: Api, crate: Crate, paths: dict[Definition, str]) -> list[str]:
    """Returns the sorted list of `crate`. Each line has a path, a space and what the path names."""
    renderer = Renderer(crate, paths)
    lines = {*_path_lines(api, renderer), *_impl_lines(renderer)}
    for item in crate.local_items():
        # This includes types without a public path, because a caller can reach them through a field or a result.
        if untag(item["inner"])[0] in TYPE_KINDS and item["id"] in crate.definitions:
            lines.update(_type_lines(paths[crate.definitions[item["id"]]], item, renderer))
    return sorted(line.removeprefix(f"{crate.name}::") for line in lines)


def _path_lines(api: Api, renderer: Renderer) -> Iterator[str]:
    """Yields the modules, functions, constants and re-exports."""
    for export in api.exports[renderer.crate.name]:
        if export.item is None:
            yield f"{export.path} use of a third-party item"
            continue
        definition = export.crate.definitions.get(export.item["id"])
        preferred = renderer.paths[definition] if definition else export.path
        if preferred != export.path:
            yield f"{export.path} use {preferred}"
        elif untag(export.item["inner"])[0] not in TYPE_KINDS:
            yield f"{export.path} {_member(export.item, replace(renderer, crate=export.crate))}"


def _type_lines(path: str, item: Json, renderer: Renderer) -> Iterator[str]:
    kind, inner = untag(item["inner"])
    generics, items = renderer.generics(inner["generics"]), renderer.crate.items
    head = f"{path} {kind.removesuffix('_alias')}{generics.declaration()}"
    members: list[int] = []
    if kind == "type_alias":
        head += f" = {renderer.type(inner['type'])}"
    elif kind == "trait":
        head += f": {renderer.bounds(inner['bounds'])}" if inner["bounds"] else ""
        members = inner["items"]
    elif kind == "struct" and untag(inner["kind"])[0] == "plain":
        members = inner["kind"]["plain"]["fields"]
        head += " { .. }" if inner["kind"]["plain"]["has_stripped_fields"] else " {}"
    elif kind == "struct":
        head += _fields(inner["kind"], renderer)
    else:
        members = inner["variants" if kind == "enum" else "fields"]
        head += " { .. }" * inner.get("has_stripped_variants", False)
    yield head + generics.where_clause() + " #[non_exhaustive]" * ("non_exhaustive" in item["attrs"])
    for member in (items[member] for member in members):
        is_required = kind == "trait" and not member["inner"].get("function", {}).get("has_body")
        yield f"{path}::{member['name']} {'required ' * is_required}{_member(member, renderer)}"


def _impl_lines(renderer: Renderer) -> Iterator[str]:
    """Yields the inherent methods and constants, and the implemented traits."""
    simple_traits: dict[str, list[str]] = defaultdict(list)
    for item in renderer.crate.local_items():
        block = item["inner"].get("impl")
        if not block or block["blanket_impl"] or block["is_negative"]:
            continue
        owner, generics = renderer.type(block["for"]), renderer.generics(block["generics"])
        bounds = generics.declaration() + generics.where_clause()
        if block["trait"] is None:
            for member in (renderer.crate.items[member] for member in block["items"]):
                yield f"{owner}::{member['name']} {_member(member, renderer)}{f' in impl{bounds}' * bool(bounds)}"
        elif is_checked_trait(block):
            bound = trait_bound(block, renderer)
            if "<" in bound or (bounds and not block["is_synthetic"]):
                yield f"{owner} impl{bounds} {bound}"
            else:
                simple_traits[owner].append(bound)
    for owner, traits in simple_traits.items():
        yield f"{owner} impl {' + '.join(sorted(traits))}"


def _member(item: Json, renderer: Renderer) -> str:
    """Describes an item that has no members of its own."""
    kind, inner = untag(item["inner"])
    match kind:
        case "function":
            return _function(inner, renderer)
        case "constant" | "assoc_const" | "static":
            return f"{'static' if kind == 'static' else 'const'}: {renderer.type(inner['type'])}"
        case "assoc_type":
            return f"type: {renderer.bounds(inner['bounds']) or 'Sized'}"
        case "struct_field":
            return f"field: {renderer.type(inner)}"
        case "variant":
            return f"variant{_fields(inner['kind'], renderer)}"
    return kind


def _function(inner: Json, renderer: Renderer) -> str:
    qualifiers = "".join(f"{word} " for word in ("const", "async", "unsafe") if inner["header"][f"is_{word}"])
    generics, signature = renderer.generics(inner["generics"]), inner["sig"]
    inputs = ", ".join("self: " * (name == "self") + renderer.type(node) for name, node in signature["inputs"])
    output = f" -> {renderer.type(signature['output'])}" if signature["output"] else ""
    return f"{qualifiers}fn{generics.declaration()}({inputs}){output}{generics.where_clause()}"


def _fields(shape: Json, renderer: Renderer) -> str:
    """Renders the fields of a variant or of a tuple struct. A private field is `_`."""
    items, (kind, inner) = renderer.crate.items, untag(shape)

    def field_type(field: int | None) -> str:
        return "_" if field is None else renderer.type(items[field]["inner"]["struct_field"])

    if kind == "tuple":
        return f"({', '.join(map(field_type, inner))})"
    if kind == "struct":
        fields = [f"{items[field]['name']}: {field_type(field)}" for field in inner["fields"]]
        return " { " + ", ".join(fields + [".."] * inner["has_stripped_fields"]) + " }"
    return ""
