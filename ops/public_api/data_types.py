"""Builds the checks for structs, enums, unions and type aliases, and for their fields and variants."""

from collections.abc import Iterator
from dataclasses import replace

from .check import Check, Strength, function, import_check
from .rustdoc import Json, untag
from .syntax import Generics, Renderer, angle_brackets

# The variants that the feature `testing` adds, by enum. The checks are recorded without it, but compiled with it.
TESTING_VARIANTS = {"UpkeepCommand": ["Miscount"]}


def _is_exhaustive(item: Json) -> bool:
    return "non_exhaustive" not in item["attrs"]


class DataType:
    """A struct, enum, union or type alias under one of its public paths."""

    def __init__(self, label: str, path: str, item: Json, renderer: Renderer) -> None:
        self.label, self.path, self.item = label, path, item
        self.kind, self.inner = untag(item["inner"])
        self.arguments = angle_brackets([parameter["name"] for parameter in self.inner["generics"]["params"]])
        self.type = path + self.arguments
        self.renderer = replace(renderer, self_type=self.type)

    def path_check(self, preferred_path: str) -> Check:
        """Checks that the path names a type, and the same type as the alias's target or as `preferred_path`."""

        def render() -> str:
            if self.kind == "type_alias":
                target = self.renderer.type(self.inner["type"])
            elif preferred_path != self.path:
                target = preferred_path + self.arguments
            else:
                return function(self._generics(), [f"_: {self.type}"], "", "")
            return function(self._generics(), [f"a: *mut {self.type}"], f"*mut {target}", "a")

        check = Check(self.label, "types").propose(Strength.FULL, render)
        return check.propose(Strength.NAME, lambda: import_check(self.path))

    def member_checks(self) -> Iterator[Check]:
        """Yields the checks for the public fields or the variants."""
        items = self.renderer.crate.items
        if self.kind == "struct":
            fields, is_complete = self._fields(self.inner["kind"])
            yield from (self._field_check(field) for field in fields)
            if is_complete and _is_exhaustive(self.item):
                yield self._match_check([self._pattern(self.path, self.item)])
                # The constructor of a tuple or unit struct is a public path.
                if untag(self.inner["kind"])[0] != "plain":
                    yield self._constructor_check(f"{self.label}::constructor", "constructors", self.path, self.inner)
        elif self.kind == "union":
            yield from (self._field_check(items[field]) for field in self.inner["fields"])
        elif self.kind == "enum":
            variants = [items[variant] for variant in self.inner["variants"]]
            yield from (self._variant_check(variant) for variant in variants)
            # A caller who names no hidden variant needs a wildcard arm, so such an enum can grow.
            if _is_exhaustive(self.item) and not self.inner["has_stripped_variants"]:
                patterns = [self._pattern(f"{self.path}::{it['name']}", it) for it in variants]
                for name in TESTING_VARIANTS.get(self.item["name"], []):
                    patterns.append(f'#[cfg(feature = "testing")] {self.path}::{name} {{ .. }}')
                yield self._match_check(patterns)

    def _generics(self) -> Generics:
        return self.renderer.generics(self.inner["generics"])

    def _fields(self, shape: Json) -> tuple[list[Json], bool]:
        """Returns the public fields of a struct or variant, and whether it has no other fields."""
        items = self.renderer.crate.items
        _, inner = untag(shape)
        if isinstance(inner, dict):
            return [items[field] for field in inner["fields"]], not inner["has_stripped_fields"]
        return [items[field] for field in inner or [] if field is not None], None not in (inner or [])

    def _pattern(self, path: str, item: Json) -> str:
        """Returns a pattern that names every field of a struct or variant. The fields of a tuple are numbers."""
        fields, is_complete = self._fields(untag(item["inner"])[1]["kind"])
        parts = [f"{field['name']}: _" for field in fields] + ([] if is_complete and _is_exhaustive(item) else [".."])
        return f"{path} {{ {', '.join(parts)} }}" if parts else f"{path} {{}}"

    def _match_check(self, patterns: list[str]) -> Check:
        """Checks that `patterns` cover the type, which fails once it has another field or variant."""
        body = f"match a {{ {', '.join(f'{pattern} => ()' for pattern in patterns)} }}"
        check = Check(f"{self.label}::must_not_grow", "exhaustive patterns")
        return check.propose(Strength.FULL, lambda: function(self._generics(), [f"a: {self.type}"], "", body))

    def _field_check(self, field: Json) -> Check:
        # A raw pointer holds the exact type. A reference would also accept a type that dereferences to it.
        node, pointer, parameters = field["inner"]["struct_field"], f"&raw const a.{field['name']}", [f"a: {self.type}"]
        pointer_type = {"raw_pointer": {"is_mutable": False, "type": node}}

        def render(renderer: Renderer) -> str:
            return function(self._generics(), parameters, "", f"let _: {renderer.type(pointer_type)} = {pointer};")

        inferring = replace(self.renderer, infer_unnameable=True)
        check = Check(f"{self.label}::{field['name']}", "fields").propose(Strength.FULL, lambda: render(self.renderer))
        if inferring.type(node) != "_":
            check.propose(Strength.PARTIAL, lambda: render(inferring))
        return check.propose(Strength.NAME, lambda: function(self._generics(), parameters, "", f"let _ = {pointer};"))

    def _variant_check(self, variant: Json) -> Check:
        path = f"{self.path}::{variant['name']}"
        check = self._constructor_check(
            f"{self.label}::{variant['name']}", "variants", path, variant["inner"]["variant"]
        )
        body = f"matches!(a, {path} {{ .. }})"
        return check.propose(Strength.NAME, lambda: function(self._generics(), [f"a: {self.type}"], "bool", body))

    def _constructor_check(self, label: str, category: str, path: str, inner: Json) -> Check:
        """Checks that a caller can build a struct or variant from values of the released field types."""
        shape, payload = untag(inner["kind"])
        fields, _ = self._fields(inner["kind"])

        def render(renderer: Renderer) -> str:
            values = [f"crate::any::<{renderer.type(field['inner']['struct_field'])}>()" for field in fields]
            if payload is None:
                body = path
            elif shape == "tuple":
                body = f"{path}({', '.join(values)})"
            else:
                pairs = (f"{field['name']}: {value}" for field, value in zip(fields, values, strict=True))
                body = f"{path} {{ {', '.join(pairs)} }}"
            return function(self._generics(), [], self.type, body)

        check = Check(label, category).propose(Strength.FULL, lambda: render(self.renderer))
        return check.propose(Strength.PARTIAL, lambda: render(replace(self.renderer, infer_unnameable=True)))
