"""Renders the types, bounds and generics of rustdoc JSON as Rust source that is valid outside their crate."""

from dataclasses import dataclass

from .rustdoc import Crate, Definition, Json, untag


class UnnameableError(Exception):
    """A signature mentions a type or trait that has no public path."""


def angle_brackets(parts: list[str]) -> str:
    """Returns `<A, B>`, or nothing for an empty list."""
    return f"<{', '.join(parts)}>" if parts else ""


@dataclass(frozen=True)
class Generics:
    """Generic parameters with their where clause. `arguments` has the names of the parameters, in order."""

    parameters: tuple[str, ...] = ()
    predicates: tuple[str, ...] = ()
    arguments: tuple[str, ...] = ()

    def __add__(self, other: "Generics") -> "Generics":
        return Generics(
            self.parameters + other.parameters, self.predicates + other.predicates, self.arguments + other.arguments
        )

    def declaration(self) -> str:
        """Returns the parameter list, with lifetimes first as Rust requires."""
        return angle_brackets(sorted(self.parameters, key=lambda parameter: not parameter.startswith("'")))

    def where_clause(self) -> str:
        """Returns the where clause with a leading space, or nothing."""
        return f" where {', '.join(self.predicates)}" if self.predicates else ""


@dataclass(frozen=True)
class Renderer:
    """Renders the JSON of one crate. Its methods raise `UnnameableError` for a path that is not in `paths`."""

    crate: Crate
    paths: dict[Definition, str]
    self_type: str = "Self"
    # The name that replaces elided lifetimes, if any.
    elided_lifetime: str | None = None
    # Whether to write `_` for an unnameable type. The result is then valid only inside a function body.
    infer_unnameable: bool = False

    def type(self, node: Json) -> str:
        """Renders a type."""
        try:
            return self._type(node)
        except UnnameableError:
            if self.infer_unnameable:
                return "_"
            raise

    def _type(self, node: Json) -> str:
        kind, inner = untag(node)
        match kind:
            case "resolved_path":
                return self.path(inner)
            case "generic":
                return self.self_type if inner == "Self" else str(inner)
            case "primitive":
                return "!" if inner == "never" else str(inner)
            case "tuple":
                return f"({', '.join(map(self.type, inner))}{',' if len(inner) == 1 else ''})"
            case "slice":
                return f"[{self.type(inner)}]"
            case "array":
                return f"[{self.type(inner['type'])}; {inner['len']}]"
            case "borrowed_ref":
                lifetime = self._lifetime(inner["lifetime"] or "'_")
                prefix = "&" if lifetime == "'_" else f"&{lifetime} "
                return f"{prefix}{'mut ' if inner['is_mutable'] else ''}{self._pointee(inner['type'])}"
            case "raw_pointer":
                return f"*{'mut' if inner['is_mutable'] else 'const'} {self._pointee(inner['type'])}"
            case "impl_trait":
                return f"impl {self.bounds(inner)}"
            case "dyn_trait":
                parts = [self._binder(part["generic_params"]) + self.path(part["trait"]) for part in inner["traits"]]
                return "dyn " + " + ".join(parts + ([self._lifetime(inner["lifetime"])] if inner["lifetime"] else []))
            case "function_pointer":
                inputs = [argument for _, argument in inner["sig"]["inputs"]]
                return f"{self._binder(inner['generic_params'])}fn{self._call(inputs, inner['sig']['output'])}"
            case "qualified_path":
                # For `D::Error`, rustdoc omits the arguments of the trait, so the check has to use the short form too.
                if inner["self_type"].get("generic", "Self") != "Self" and not (inner["trait"] or {}).get("path"):
                    return f"{self.type(inner['self_type'])}::{inner['name']}{self._arguments(inner['args'])}"
                trait = f" as {self.path(inner['trait'])}" if inner["trait"] else ""
                return f"<{self.type(inner['self_type'])}{trait}>::{inner['name']}{self._arguments(inner['args'])}"
        raise UnnameableError(f"a type of kind {kind}")

    def path(self, node: Json, constraints: tuple[str, ...] = ()) -> str:
        """Renders the path of a type or trait with its generic arguments, followed by `constraints`."""
        definition = self.crate.definitions.get(node["id"])
        if definition is None or definition not in self.paths:
            raise UnnameableError("::".join(definition[0]) if definition else node["path"])
        return self.paths[definition] + self._arguments(node["args"], constraints)

    def bounds(self, nodes: list[Json]) -> str:
        """Renders bounds as `A + B + 'c`."""
        parts = []
        for kind, inner in map(untag, nodes):
            if kind == "trait_bound":
                modifier = "?" if inner["modifier"] == "maybe" else ""
                parts.append(self._binder(inner["generic_params"]) + modifier + self.path(inner["trait"]))
            elif kind == "outlives":
                parts.append(self._lifetime(inner))
            else:
                parts.append(f"use<{', '.join(self._lifetime(untag(captured)[1]) for captured in inner)}>")
        return " + ".join(parts)

    def generics(self, node: Json) -> Generics:
        """Renders generic parameters without their defaults, and without those that stand for `impl Trait`."""
        parameters, predicates, arguments = [], [], []
        for parameter in node["params"]:
            name = parameter["name"]
            kind, inner = untag(parameter["kind"])
            if name == "'_" or inner.get("is_synthetic"):
                continue
            arguments.append(name)
            if kind == "const":
                parameters.append(f"const {name}: {self.type(inner['type'])}")
            else:
                bounds = " + ".join(inner["outlives"]) if kind == "lifetime" else self.bounds(inner["bounds"])
                parameters.append(f"{name}: {bounds}" if bounds else name)
        for kind, inner in map(untag, node["where_predicates"]):
            if kind == "bound_predicate":
                subject = self._binder(inner["generic_params"]) + self.type(inner["type"])
                predicates.append(f"{subject}: {self.bounds(inner['bounds'])}")
            elif kind == "lifetime_predicate":
                predicates.append(f"{inner['lifetime']}: {' + '.join(inner['outlives'])}")
        return Generics(tuple(parameters), tuple(predicates), tuple(arguments))

    def _lifetime(self, name: str) -> str:
        return (self.elided_lifetime or name) if name == "'_" else name

    def _pointee(self, node: Json) -> str:
        text = self.type(node)
        return f"({text})" if text.startswith(("dyn ", "impl ")) and " + " in text else text

    def _binder(self, parameters: list[Json]) -> str:
        return f"for<{', '.join(parameter['name'] for parameter in parameters)}> " if parameters else ""

    def _call(self, inputs: list[Json], output: Json) -> str:
        # `Fn(&T) -> &U` has its own scope for elided lifetimes.
        inner = Renderer(self.crate, self.paths, self.self_type, None, self.infer_unnameable)
        return f"({', '.join(map(inner.type, inputs))})" + (f" -> {inner._pointee(output)}" if output else "")

    def _arguments(self, node: Json, constraints: tuple[str, ...] = ()) -> str:
        if node is None:
            return angle_brackets(list(constraints))
        kind, inner = untag(node)
        if kind == "parenthesized":
            return self._call(inner["inputs"], inner["output"])
        parts = [self._term(argument) for argument in inner["args"]]
        for constraint in inner["constraints"]:
            kind, binding = untag(constraint["binding"])
            suffix = f" = {self._term(binding)}" if kind == "equality" else f": {self.bounds(binding)}"
            parts.append(constraint["name"] + self._arguments(constraint["args"]) + suffix)
        return angle_brackets([*parts, *constraints])

    def _term(self, node: Json) -> str:
        kind, inner = untag(node)
        if kind == "lifetime":
            return self._lifetime(inner)
        return self.type(inner) if kind == "type" else str(inner["expr"])
