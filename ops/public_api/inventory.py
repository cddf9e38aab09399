"""Lists the checks for all public paths of a crate."""

from collections.abc import Iterator
from dataclasses import replace

from .check import Check, Strength, function, import_check
from .data_types import DataType
from .functions import Owner, function_checks
from .impls import impl_checks
from .rustdoc import Api, Crate, Definition, Export, untag
from .syntax import Generics, Renderer
from .traits import Trait


def crate_checks(api: Api, crate: Crate, paths: dict[Definition, str]) -> list[Check]:
    """Returns the checks for `crate`, sorted by label. `paths` has the public path of each nameable item."""
    checks = list(impl_checks(Renderer(crate, paths)))
    for export in api.exports[crate.name]:
        label = export.path.removeprefix(f"{crate.name}::")
        checks.extend(_export_checks(label, export, Renderer(export.crate, paths)))
    return sorted(checks, key=lambda check: (check.label.split("::"), [c.code for c in check.candidates]))


def _export_checks(label: str, export: Export, renderer: Renderer) -> Iterator[Check]:
    path, item = export.path, export.item
    kind, inner = untag(item["inner"] if item else "third-party")
    if kind in ("struct", "enum", "union", "type_alias", "trait"):
        subject = (Trait if kind == "trait" else DataType)(label, path, item, renderer)
        preferred_path = renderer.paths[export.crate.definitions[item["id"]]]
        yield subject.path_check(preferred_path)
        # The members need one check only, because every other path is checked to name the same item.
        if path == preferred_path:
            yield from subject.member_checks()
    elif kind == "function":
        module, name = path.rsplit("::", 1)
        for check in function_checks(label, "functions", name, inner, lambda: Owner(module, renderer)):
            yield check if check.is_optional else check.propose(Strength.NAME, lambda: import_check(path))
    elif kind in ("constant", "static"):
        renderer = replace(renderer, elided_lifetime="'static")
        prefix, value = ("", path) if kind == "constant" else ("*const ", f"&raw const {path}")
        check = Check(label, "constants and statics")
        check.propose(
            Strength.FULL, lambda: function(Generics(), [], prefix + renderer.type(inner["type"]), value, "const ")
        )
        yield check.propose(Strength.NAME, lambda: import_check(path))
    elif kind == "module":
        yield Check(label, "modules").propose(Strength.FULL, lambda: import_check(path))
    else:
        yield Check(label, "other paths", reason=f"{kind} item").propose(Strength.NAME, lambda: import_check(path))
