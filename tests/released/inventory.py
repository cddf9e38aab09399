"""Collects what a build offers to other programs.

An inventory maps the name of an item, such as a command or a metric, to a set of facts, such as its flags or labels.
Names and facts are compared as text with the recorded files, so their wording must not change.
"""

import json
import re

from nodes import poll


class Inventory:
    def __init__(self, recorded=None):
        self.recorded = recorded or {}
        self.items = {}

    def add(self, name, facts):
        self.items.setdefault(name, set()).update(facts)

    def missing_facts(self, name):
        return [fact for fact in self.recorded.get(name, ()) if fact not in self.items.get(name, ())]

    def add_eventually(self, name, probe):
        """Repeats `probe` until it has returned every recorded fact, or until the deadline.

        Some fields appear only after background work, such as the first pass of a worker.
        """

        def is_complete():
            self.add(name, probe())
            return not self.missing_facts(name)

        poll(is_complete)


def json_paths(value, path=""):
    """Yields the path of each key, and the type of each scalar other than null. UUIDs in keys become "ID"."""
    if isinstance(value, dict):
        for key, item in value.items():
            child = path + "." + re.sub(r"^[0-9a-f-]{36}$", "ID", key)
            yield child
            # The commit is null in a build without git.
            if not (key == "commit" and isinstance(item, str)):
                yield from json_paths(item, child)
    elif isinstance(value, list):
        for item in value:
            yield from json_paths(item, path + "[]")
    elif value is not None:
        kind = "boolean" if isinstance(value, bool) else "string" if isinstance(value, str) else "number"
        yield f"{path}: {kind}"


def output_facts(done):
    """Returns the exit code of a command and the JSON paths of its output, which may hold several values."""
    text, facts = done.stdout.strip(), {f"exit {done.returncode}"}
    try:
        while text:
            value, end = json.JSONDecoder().raw_decode(text)
            text = text[end:].strip()
            facts.update(json_paths(value))
    except ValueError:
        facts.add("no JSON")
    return facts
