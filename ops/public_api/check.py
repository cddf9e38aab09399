"""Defines a check: one line of Rust that uses one public item."""

import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from enum import Enum

from .syntax import Generics, UnnameableError

# Stands for the name of the check's function until the names in a module have been made unique.
NAME_PLACEHOLDER = "$name"


class Strength(Enum):
    """How much of an item a check holds."""

    FULL = "full signature"
    PARTIAL = "partial signature"
    NAME = "name only"
    NONE = "not covered"


@dataclass(frozen=True)
class Candidate:
    """One way to check an item."""

    strength: Strength
    code: str


@dataclass
class Check:
    """The candidates for one item, strongest first. `reason` says why a stronger candidate was dropped."""

    label: str
    category: str
    candidates: list[Candidate] = field(default_factory=list)
    reason: str = ""
    # An optional check probes a property that rustdoc does not record. If it fails, the release lacks the property.
    is_optional: bool = False

    @property
    def strength(self) -> Strength:
        """The strength of the best remaining candidate."""
        return self.candidates[0].strength if self.candidates else Strength.NONE

    @property
    def identifier(self) -> str:
        """The label as a Rust identifier: `a::B::c` becomes `a__B__c`."""
        return re.sub(r"[^\w]+", "_", self.label.replace("::", "__")).rstrip("_")

    def propose(self, strength: Strength, render: Callable[[], str]) -> "Check":
        """Appends the candidate that `render` returns, unless the candidate needs an unnameable type."""
        try:
            candidate = Candidate(strength, render())
        except UnnameableError as error:
            self.reason = self.reason or f"no public path to {error}"
        else:
            if all(candidate.code != other.code for other in self.candidates):
                self.candidates.append(candidate)
        return self

    def reject(self, error: str) -> None:
        """Drops the best remaining candidate because rustc refused it."""
        self.candidates.pop(0)
        self.reason = self.reason or error


def function(generics: Generics, parameters: Iterable[str], output: str, body: str, qualifier: str = "") -> str:
    """Returns a check's function on one line. An empty `output` stands for `()`."""
    signature = f"{NAME_PLACEHOLDER}{generics.declaration()}({', '.join(parameters)}){' -> ' * bool(output)}{output}"
    return f"{qualifier}fn {signature}{generics.where_clause()} {f'{{ {body} }}' if body else '{}'}"


def import_check(path: str) -> str:
    """Returns a function that compiles if `path` resolves."""
    return function(Generics(), [], "", f"use {path} as _;")
