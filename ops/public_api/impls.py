"""Builds the checks for impl blocks: inherent methods, associated constants and implemented traits."""

import re
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import replace
from functools import partial

from .check import Check, Strength, function
from .functions import Owner, function_checks
from .rustdoc import Json, untag
from .syntax import Generics, Renderer, UnnameableError

# The other auto traits are unstable or, like `UnwindSafe`, change with almost any private field.
CHECKED_AUTO_TRAITS = {"Send", "Sync", "Unpin"}
# `#[derive]` implements these unstable traits, which a caller cannot name.
UNSTABLE_TRAITS = {"StructuralPartialEq", "TrivialClone"}


def impl_checks(renderer: Renderer) -> Iterator[Check]:
    """Yields the checks for all impl blocks of the renderer's crate."""
    # Traits without generic arguments share one line per type.
    simple_traits: dict[tuple[str, str, Generics], list[str]] = defaultdict(list)
    for item in renderer.crate.local_items():
        block = item["inner"].get("impl")
        if not block or block["blanket_impl"] or block["is_negative"]:
            continue
        label = _type_label(block["for"], renderer)
        if block["trait"] is None:
            yield from _inherent_checks(label, block, renderer)
            continue
        if not is_checked_trait(block):
            continue
        try:
            owner = _owner(block, renderer)
            bound = trait_bound(block, owner.renderer)
        except UnnameableError as error:
            name = _trait_name(block)
            yield Check(f"{label}::impl {name}", "implemented traits", reason=f"no public path to {error}")
            continue
        if "<" in bound:
            suffix = re.sub(r"\w+::|'\w+", "", bound)
            yield _trait_check(f"{label}::impl {suffix}", owner.renderer.self_type, owner.generics, bound)
        else:
            simple_traits[label, owner.renderer.self_type, owner.generics].append(bound)
    for (label, self_type, generics), bounds in simple_traits.items():
        yield _trait_check(f"{label}::impls", self_type, generics, " + ".join(sorted(bounds)))


def is_checked_trait(block: Json) -> bool:
    """Returns whether a caller can rely on the trait that an impl block implements."""
    name = _trait_name(block)
    return name in CHECKED_AUTO_TRAITS if block["is_synthetic"] else name not in UNSTABLE_TRAITS and name != "Drop"


def _trait_name(block: Json) -> str:
    return str(block["trait"]["path"]).split("::")[-1]


def _type_label(node: Json, renderer: Renderer) -> str:
    """Returns the path that the checks of an impl block are listed under."""
    kind, inner = untag(node)
    if kind == "borrowed_ref":
        return _type_label(inner["type"], renderer)
    if kind == "dyn_trait":
        inner = inner["traits"][0]["trait"]
    elif kind != "resolved_path":
        return inner if isinstance(inner, str) else kind
    definition = renderer.crate.definitions.get(inner["id"], ((inner["path"],), ""))
    return renderer.paths.get(definition, "::".join(definition[0])).removeprefix(f"{renderer.crate.name}::")


def _owner(block: Json, renderer: Renderer) -> Owner:
    """Returns the type and generics of an impl block. An elided lifetime, as in `impl Call<'_>`, gets a name."""
    self_type = replace(renderer, elided_lifetime="'owner").type(block["for"])
    generics = Generics(("'owner",)) if "'owner" in self_type else Generics()
    if self_type.startswith("dyn "):
        self_type = f"({self_type} + 'static)" if "'" not in self_type else f"({self_type})"
    renderer = replace(renderer, self_type=self_type)
    prefix = self_type if re.fullmatch(r"[\w:]+", self_type) else f"<{self_type}>"
    if block["is_synthetic"]:
        # Rustdoc omits the type's own bounds from the impls that it derives for auto traits.
        _, declaration = untag(renderer.crate.items[block["for"]["resolved_path"]["id"]]["inner"])
        declared = renderer.generics(declaration["generics"])
        bounded = tuple(text for text in declared.parameters if ":" in text and not text.startswith("const "))
        generics += Generics(predicates=bounded + declared.predicates)
    return Owner(prefix, renderer, generics + renderer.generics(block["generics"]))


def _inherent_checks(label: str, block: Json, renderer: Renderer) -> Iterator[Check]:
    for member in (renderer.crate.items[member] for member in block["items"]):
        name, (kind, inner) = member["name"], untag(member["inner"])
        if kind == "function":
            yield from function_checks(f"{label}::{name}", "methods", name, inner, partial(_owner, block, renderer))
        else:
            yield _constant_check(f"{label}::{name}", member, block, renderer)


def _constant_check(label: str, member: Json, block: Json, renderer: Renderer) -> Check:
    def render(with_type: bool) -> str:
        owner = _owner(block, renderer)
        constant_type = owner.renderer.type(member["inner"]["assoc_const"]["type"]) if with_type else "_"
        # The parameter gives the check the bounds that the type implies, such as `T: 'a`.
        parameters = [f"_: &{owner.renderer.self_type}"] if owner.generics.parameters else []
        return function(owner.generics, parameters, "", f"let _: {constant_type} = {owner.prefix}::{member['name']};")

    check = Check(label, "constants and statics").propose(Strength.FULL, lambda: render(True))
    return check.propose(Strength.NAME, lambda: render(False))


def trait_bound(block: Json, renderer: Renderer) -> str:
    """Returns the implemented trait with its associated types, such as `FromStr<Err = ParseError>`."""
    members = (renderer.crate.items.get(member) for member in block["items"])
    constraints = []
    for member in members:
        if member and (associated := member["inner"].get("assoc_type")):
            try:
                constraints.append(f"{member['name']} = {renderer.type(associated['type'])}")
            except UnnameableError:
                continue  # A caller cannot name the type either.
    return renderer.path(block["trait"], tuple(constraints))


def _trait_check(label: str, self_type: str, generics: Generics, bounds: str) -> Check:
    # An elided lifetime in `impl From<&str>` holds for every lifetime.
    bounds = re.sub(r"&(?!')", "&'any ", bounds).replace("'_", "'any")
    if "'any" in bounds:
        generics += Generics(("'any",))
    check = Check(label, "implemented traits")
    check.propose(Strength.FULL, lambda: function(generics, [f"a: {self_type}"], f"impl {bounds}", "a"))
    boxed = f"Box<impl {bounds} + ?Sized>"
    return check.propose(Strength.FULL, lambda: function(generics, [f"a: Box<{self_type}>"], boxed, "a"))
