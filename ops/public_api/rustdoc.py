"""Loads rustdoc JSON and finds every public path of every item."""

import json
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

FORMAT_VERSION = 57

Json = Any
# The path and kind of an item's definition. Unlike a rustdoc ID, it is the same in the JSON of every crate.
Definition = tuple[tuple[str, ...], str]


def untag(value: Json) -> tuple[str, Json]:
    """Splits a serialized Rust enum into the name of its variant and its payload."""
    if isinstance(value, str):
        return value, None
    ((tag, payload),) = value.items()
    return tag, payload


class Crate:
    """The rustdoc JSON of one crate."""

    def __init__(self, file: Path) -> None:
        data = json.loads(file.read_text(encoding="utf-8"))
        if data["format_version"] != FORMAT_VERSION:
            # Most changes of the format do not touch what is read here, and one that does changes the lists or fails.
            print(f"warning: {file} has format {data['format_version']}, not {FORMAT_VERSION}", file=sys.stderr)
        self.items: dict[int, Json] = {int(key): item for key, item in data["index"].items()}
        self.definitions: dict[int, Definition] = {
            int(key): (tuple(entry["path"]), entry["kind"]) for key, entry in data["paths"].items()
        }
        self.root: Json = self.items[data["root"]]
        self.name: str = self.root["name"]
        self.dependencies = [(entry["name"], Path(entry["path"])) for entry in data["external_crates"].values()]

    def local_items(self) -> Iterator[Json]:
        """Yields the items that this crate defines."""
        return (item for item in self.items.values() if item["crate_id"] == 0)


@dataclass(frozen=True)
class Export:
    """One public path. `crate` defines the item; `item` is None if the item belongs to a third party."""

    path: str
    crate: Crate
    item: Json


class Api:
    """The public paths of all crates of a release."""

    def __init__(self, crates: list[Crate]) -> None:
        self.crates = crates
        self._items = {
            crate.definitions[item["id"]]: (crate, item)
            for crate in crates
            for item in crate.local_items()
            if item["id"] in crate.definitions
        }
        self.exports = {crate.name: list(self._walk(crate, crate.root, crate.name, ())) for crate in crates}
        # Signatures name an item by its shortest public path, in the defining crate if that crate has one.
        self.preferred_paths: dict[Definition, str] = {}
        exports = [export for exports in self.exports.values() for export in exports if export.item]
        exports.sort(key=lambda e: (not e.path.startswith(f"{e.crate.name}::"), e.path.count("::"), e.path))
        for export in exports:
            if definition := export.crate.definitions.get(export.item["id"]):
                self.preferred_paths.setdefault(definition, export.path)

    def third_party_definitions(self) -> set[Definition]:
        """Returns the types and traits of other crates, including the standard library, that the API mentions."""
        found: set[Definition] = set()
        for crate in self.crates:
            pending = [item["inner"] for item in crate.local_items()]
            while pending:
                node = pending.pop()
                if isinstance(node, list):
                    pending.extend(node)
                elif isinstance(node, dict) and not node.get("blanket_impl"):
                    if "path" in node and node.get("id") in crate.definitions:
                        found.add(crate.definitions[node["id"]])
                    pending.extend(node.values())
        return {definition for definition in found if definition[0][0] not in self.exports}

    def _walk(self, crate: Crate, parent: Json, prefix: str, ancestors: tuple[Json, ...]) -> Iterator[Export]:
        """Yields the exports below a module, or below an enum whose variants a glob imports."""
        if any(parent is ancestor for ancestor in ancestors):
            return
        ancestors = (*ancestors, parent)
        kind, inner = untag(parent["inner"])
        for child in inner["items" if kind == "module" else "variants"]:
            owner, item = crate, crate.items[child]
            name = item["name"]
            if use := item["inner"].get("use"):
                name = use["name"]
                owner, item = self._resolve(crate, use["id"])
                if use["is_glob"]:
                    if item is None:
                        raise SystemExit(f"{prefix} re-exports {use['source']}::*, which has no rustdoc JSON")
                    yield from self._walk(owner, item, prefix, ancestors)
                    continue
            elif item["inner"].get("module", {}).get("is_stripped"):
                continue
            yield Export(f"{prefix}::{name}", owner, item)
            if item and "module" in item["inner"]:
                yield from self._walk(owner, item, f"{prefix}::{name}", ancestors)

    def _resolve(self, crate: Crate, target: int) -> tuple[Crate, Json]:
        """Returns the item that a re-export refers to, with the crate that defines it."""
        if target in crate.items and crate.items[target]["crate_id"] == 0:
            return crate, crate.items[target]
        return self._items.get(crate.definitions.get(target, ((), "")), (crate, None))
