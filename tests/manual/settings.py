"""Edits a TOML file on a test machine, for the steps of the manual that say "set these keys"."""

import tomllib
from typing import Any

from machine import Machine
from rig.nodes import to_toml


def set_keys(machine: Machine, path: str, toml: str) -> None:
    """Merges `toml` into the file, and keeps the file's owner and mode."""
    settings = tomllib.loads(machine.read(path).decode())
    merge(settings, tomllib.loads(toml))
    machine.run(f"cat > {path}", stdin=to_toml(settings).encode())


def merge(table: dict[str, Any], changes: dict[str, Any]) -> None:
    for key, value in changes.items():
        if isinstance(value, dict):
            merge(table.setdefault(key, {}), value)
        else:
            table[key] = value
