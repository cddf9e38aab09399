"""Builds the checks for a trait, as its callers and its implementors see it."""

from collections.abc import Iterator
from dataclasses import replace
from functools import partial

from .check import Check, Strength, function, import_check
from .functions import Owner, function_checks
from .rustdoc import Json, untag
from .syntax import Generics, Renderer, angle_brackets

IMPLEMENTOR = "This"


class Trait:
    """A trait under one of its public paths."""

    def __init__(self, label: str, path: str, item: Json, renderer: Renderer) -> None:
        self.label, self.path, self.inner = label, path, item["inner"]["trait"]
        self.bound = path + angle_brackets([parameter["name"] for parameter in self.inner["generics"]["params"]])
        self.renderer = replace(renderer, self_type=IMPLEMENTOR)
        self.members = [renderer.crate.items[member] for member in self.inner["items"]]

    def path_check(self, preferred_path: str) -> Check:
        """Checks that the trait implies its supertraits or, for a re-export, the trait at `preferred_path`."""

        def render() -> str:
            implied = self.renderer.bounds(self.inner["bounds"])
            if preferred_path != self.path:
                implied = self.bound.replace(self.path, preferred_path, 1)
            return self._bounds_check(IMPLEMENTOR, implied)

        check = Check(self.label, "traits").propose(Strength.FULL, render)
        return check.propose(Strength.NAME, lambda: import_check(self.path))

    def member_checks(self) -> Iterator[Check]:
        """Yields the checks for the trait's items, for an implementation and for a trait object."""
        for member in self.members:
            label, (kind, inner) = f"{self.label}::{member['name']}", untag(member["inner"])
            if kind == "function":
                inputs = inner["sig"]["inputs"]
                allow_unsized = self.inner["is_dyn_compatible"] and bool(inputs) and "borrowed_ref" in inputs[0][1]
                owner = partial(self._owner, allow_unsized)
                yield from function_checks(label, "trait items", member["name"], inner, owner)
            else:
                yield Check(label, "trait items").propose(Strength.FULL, partial(self._associated_item, member))
        yield Check(f"{self.label}::implement", "trait implementations").propose(Strength.FULL, self._implementation)
        if self.inner["is_dyn_compatible"]:
            yield Check(f"{self.label}::dyn", "trait objects").propose(Strength.FULL, self._trait_object)

    def _owner(self, allow_unsized: bool = False) -> Owner:
        """Returns a type parameter that implements the trait. With `allow_unsized`, it may be a trait object."""
        implementor = Generics((f"{IMPLEMENTOR}: {self.bound}{' + ?Sized' * allow_unsized}",), (), (IMPLEMENTOR,))
        return Owner(IMPLEMENTOR, self.renderer, self.renderer.generics(self.inner["generics"]) + implementor)

    def _bounds_check(self, subject: str, bounds: str) -> str:
        return function(self._owner().generics, [f"a: {subject}"], f"impl {bounds or 'Sized'}", "a")

    def _associated_item(self, member: Json) -> str:
        kind, inner = untag(member["inner"])
        path = f"{IMPLEMENTOR}::{member['name']}"
        if kind == "assoc_type":
            return self._bounds_check(path, self.renderer.bounds(inner["bounds"]))
        return function(self._owner().generics, [], self.renderer.type(inner["type"]), path)

    def _associated_types(self) -> list[Json]:
        return [member for member in self.members if "assoc_type" in member["inner"]]

    def _trait_object(self) -> str:
        generics, names = self.renderer.generics(self.inner["generics"]), [m["name"] for m in self._associated_types()]
        arguments = angle_brackets([*generics.arguments, *(f"{name} = {name}" for name in names)])
        return function(generics + Generics(tuple(names)), [f"_: &dyn {self.path}{arguments}"], "", "")

    def _implementation(self) -> str:
        """Implements only the required items, for a type that has only the released supertraits."""
        renderer = replace(self.renderer, self_type="Self")
        names = [IMPLEMENTOR, *(member["name"] for member in self._associated_types())]
        predicates = [f"Self: {renderer.bounds(self.inner['bounds'])}"] if self.inner["bounds"] else []
        items = []
        for member in self.members:
            name, (kind, inner) = member["name"], untag(member["inner"])
            if kind == "assoc_type":
                predicates.append(f"{name}: {renderer.bounds(inner['bounds'])}")
                items.append(f"type {name} = {name};")
            elif kind == "assoc_const" and inner["value"] is None:
                items.append(f"const {name}: {renderer.type(inner['type'])} = crate::any();")
            elif kind == "function" and not inner["has_body"]:
                items.append(_method_stub(name, inner, renderer))
        generics = renderer.generics(self.inner["generics"]) + Generics(tuple(names), tuple(predicates))
        stub = f"Stub{angle_brackets(names)}"
        keyword = "unsafe impl" if self.inner["is_unsafe"] else "impl"
        header = f"{keyword}{generics.declaration()} {self.bound} for {stub}{generics.where_clause()}"
        return function(Generics(), [], "", f"struct {stub}({', '.join(names)}); {header} {{ {' '.join(items)} }}")


def _method_stub(name: str, inner: Json, renderer: Renderer) -> str:
    """Returns a method with the released signature and a body that only has to type-check."""
    generics, output = renderer.generics(inner["generics"]), inner["sig"]["output"]
    parameters = (f"{'self' if arg == 'self' else '_'}: {renderer.type(node)}" for arg, node in inner["sig"]["inputs"])
    result = renderer.type(output) if output else "()"
    body = "async { crate::any() }" if result.startswith("impl Future<") else "crate::any()"
    qualifiers = "async " * inner["header"]["is_async"] + "unsafe " * inner["header"]["is_unsafe"]
    signature = f"{name}{generics.declaration()}({', '.join(parameters)}) -> {result}{generics.where_clause()}"
    return f"{qualifiers}fn {signature} {{ {body} }}"
