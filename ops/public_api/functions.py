"""Builds the checks for functions and methods, which call them with arguments of the released types."""

import json
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace

from .check import Check, Strength, function
from .rustdoc import Json
from .syntax import Generics, Renderer, UnnameableError, angle_brackets

RECEIVER_LIFETIME = "'this"


@dataclass(frozen=True)
class Owner:
    """Where a function is declared: the prefix of its path, and the generics of its impl block or trait."""

    prefix: str
    renderer: Renderer
    generics: Generics = Generics()


def function_checks(label: str, category: str, name: str, inner: Json, owner: Callable[[], Owner]) -> Iterator[Check]:
    """Yields the checks for the function `name`. `owner` may raise `UnnameableError`."""
    header = inner["header"]
    # A caller can rely on a future or an `impl Trait` being `Send`, which only the compiler can tell.
    is_opaque = header["is_async"] or "impl_trait" in (inner["sig"]["output"] or {})
    check = Check(label, category)
    if is_opaque:
        check.propose(Strength.FULL, lambda: _call(name, inner, owner(), require_send=True))
    if header["is_const"]:
        check.propose(Strength.FULL, lambda: "const " + _call(name, inner, owner()))
    check.propose(Strength.FULL, lambda: _call(name, inner, owner()))
    if is_opaque:
        check.propose(Strength.PARTIAL, lambda: _call(name, inner, owner(), require_send=True, infer=True))
    check.propose(Strength.PARTIAL, lambda: _call(name, inner, owner(), infer=True))
    check.propose(Strength.NAME, lambda: function(owner().generics, [], "", f"let _ = {owner().prefix}::{name};"))
    yield check

    if is_opaque and check.candidates:
        generic_send = Check(f"{label}::send", "Send of a generic result", is_optional=True)
        generic_send.propose(Strength.FULL, lambda: _call(name, inner, _with_send_bounds(inner, owner()), True))
        if generic_send.candidates and generic_send.candidates[0] != check.candidates[0]:
            yield generic_send


def _with_send_bounds(inner: Json, owner: Owner) -> Owner:
    """Adds `Send + Sync` to every type parameter, because a generic future is `Send` only if its contents are."""
    names = (owner.generics + owner.renderer.generics(inner["generics"])).arguments
    predicates = tuple(f"{name}: Send + Sync" for name in names if not name.startswith("'"))
    return replace(owner, generics=owner.generics + Generics(predicates=predicates))


def _call(name: str, inner: Json, owner: Owner, require_send: bool = False, infer: bool = False) -> str:
    """Returns a function that forwards its arguments. With `infer`, rustc infers the unnameable types."""
    renderer = output_renderer = owner.renderer
    inputs, output, header = inner["sig"]["inputs"], inner["sig"]["output"], inner["header"]
    own_generics = renderer.generics(inner["generics"])
    generics = owner.generics + own_generics
    has_receiver = bool(inputs) and inputs[0][0] == "self"

    # An elided lifetime in a method's result is the receiver's. A free function has to name that lifetime.
    if has_receiver and (reference := inputs[0][1].get("borrowed_ref")) and _has_elided_lifetime(output):
        lifetime = reference["lifetime"] or RECEIVER_LIFETIME
        if not reference["lifetime"]:
            generics += Generics((lifetime,))
        inputs = [("self", {"borrowed_ref": {**reference, "lifetime": lifetime}}), *inputs[1:]]
        output_renderer = replace(renderer, elided_lifetime=lifetime)

    parameters, arguments = [], []
    for index, (_, node) in enumerate(inputs):
        try:
            parameters.append(f"a{index}: {renderer.type(node)}")
            arguments.append(f"a{index}")
        except UnnameableError:
            if not infer:
                raise
            arguments.append(f"crate::any::<{replace(renderer, infer_unnameable=True).type(node)}>()")

    turbofish = angle_brackets([argument for argument in own_generics.arguments if not argument.startswith("'")])
    # Method syntax, unlike `Type::method(a0)`, still finds a method that has moved behind `Deref`.
    callee = f"{arguments.pop(0)}.{name}" if has_receiver else f"{owner.prefix}::{name}"
    call = f"{callee}{'::' * bool(turbofish)}{turbofish}({', '.join(arguments)})"
    if header["is_unsafe"]:
        call = f"unsafe {{ {call} }}"
    if require_send:
        call = f"crate::send({call})"
    qualifier = ""
    if header["is_async"]:
        call, qualifier = f"{call}.await", "async "
    if not infer:
        return function(generics, parameters, output_renderer.type(output) if output else "", call, qualifier)
    result = replace(output_renderer, infer_unnameable=True).type(output) if output else "()"
    return function(generics, parameters, "", f"let _: {'_' if 'impl ' in result else result} = {call};", qualifier)


def _has_elided_lifetime(node: Json) -> bool:
    text = json.dumps(node)
    return '"\'_"' in text or '"borrowed_ref": {"lifetime": null' in text
