"""Finds public paths for the types and traits of third-party crates and the standard library.

Rustdoc gives the path of a definition, which often runs through private modules: `std::io::error::Error`. The public
path nearly always omits some of those modules, so the generator drops modules, innermost first, until rustc accepts it.
"""

from functools import partial

from .check import Check, Strength, import_check
from .compiler import Compiler
from .rustdoc import Definition

# Crates that callers use through another crate's re-exports.
FACADES = {
    "alloc": "std",
    "axum_core": "axum",
    "clap_builder": "clap",
    "core": "std",
    "futures_core": "futures_util",
    "rustls_pki_types": "rustls::pki_types",
    "serde_core": "serde",
    "sqlx_core": "sqlx",
    "tower_service": "tower",
    "tracing_core": "tracing",
}

# Paths that the checks abbreviate, because the prelude imports them.
PRELUDE = {
    "std::boxed": "Box",
    "std::clone": "Clone",
    "std::cmp": "Eq Ord PartialEq PartialOrd",
    "std::convert": "AsMut AsRef From Into TryFrom TryInto",
    "std::default": "Default",
    "std::future": "Future",
    "std::iter": "Extend FromIterator IntoIterator Iterator",
    "std::marker": "Copy Send Sized Sync Unpin",
    "std::ops": "Fn FnMut FnOnce",
    "std::option": "Option",
    "std::result": "Result",
    "std::string": "String ToString",
    "std::vec": "Vec",
}
PRELUDE_NAMES = {f"{module}::{name}": name for module, names in PRELUDE.items() for name in names.split()}


def public_paths(definitions: set[Definition], compiler: Compiler) -> dict[Definition, str]:
    """Returns a public path for each definition that has one in the crates available to the checks."""
    checks: dict[Definition, Check] = {}
    paths_by_code: dict[str, str] = {}
    for definition in sorted(definitions):
        crate, *modules, name = definition[0]
        check = checks[definition] = Check(name, "third party")
        spans = [modules[start:end] for start in range(len(modules) + 1) for end in range(len(modules), start - 1, -1)]
        for span in spans:
            path = "::".join([FACADES.get(crate, crate), *span, name])
            paths_by_code[import_check(path)] = path
            check.propose(Strength.NAME, partial(import_check, path))
    compiler.select(list(checks.values()))
    found = {key: paths_by_code[check.candidates[0].code] for key, check in checks.items() if check.candidates}
    return {definition: PRELUDE_NAMES.get(path, path) for definition, path in found.items()}
