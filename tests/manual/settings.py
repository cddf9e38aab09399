"""Edits a TOML file on a test machine, for the steps of the manual that say "set these keys"."""

import json
import tomllib
from typing import Any

from machine import Machine


def set_keys(machine: Machine, path: str, toml: str) -> None:
    """Merges `toml` into the file, and keeps the file's owner and mode."""
    settings = tomllib.loads(machine.read(path).decode())
    merge(settings, tomllib.loads(toml))
    text = "".join(f"{key} = {inline(value)}\n" for key, value in settings.items())
    machine.run(f"cat > {path}", stdin=text.encode())


def merge(table: dict[str, Any], changes: dict[str, Any]) -> None:
    for key, value in changes.items():
        if isinstance(value, dict):
            merge(table.setdefault(key, {}), value)
        else:
            table[key] = value


def inline(value: object) -> str:
    """Formats a value as TOML on one line. The standard library can only read TOML."""
    if isinstance(value, dict):
        return "{" + ", ".join(f"{json.dumps(key)} = {inline(item)}" for key, item in value.items()) + "}"
    if isinstance(value, list):
        return "[" + ", ".join(map(inline, value)) + "]"
    return json.dumps(value)
