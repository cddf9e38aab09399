"""Collects defaults, exit codes and labels, and compares them with recorded ones.

The names of situations and the text of commands are keys in the recorded files, so they must not change.
"""

import json

from behavior_labels import read_labels
from dataset import ID
from nodes import TIMEOUT_SECONDS, poll
from releases import HERE

DEFAULTS, EXIT_CODES, LABELS = FILES = ("defaults.json", "exit-codes.json", "labels.json")
# These commands get `--endpoint`, so that they never choose a cloud of the machine's clouds.yaml.
API_COMMANDS = ("image", "task", "metadefs", "cache", "catalog sync", "catalog rollback", "catalog forget")
# The output of these commands depends on background work, and they are safe to repeat.
POLLED_COMMANDS = ("status", "doctor", "usage", "worker", "cache explain", "edge status", "cluster status")
# A build outside a repository shows no commit.
OPTIONAL_LABELS = () if (HERE.parents[1] / ".git").exists() else ("commit",)


def has_label(labels, expected):
    """A label is a string or a table's headings. The table may gain columns, but must keep their order."""
    if isinstance(expected, str):
        return expected in labels or expected in OPTIONAL_LABELS
    tables = (label for label in labels if isinstance(label, list))
    return any([heading for heading in table if heading in expected] == expected for table in tables)


def difference(file, key, expected, observed):
    """Describes how the observed files break one recorded entry, or returns None."""
    if key not in observed[file]:
        return "is missing"
    actual = observed[file][key]
    if file == LABELS:
        lost = [label for label in expected if not has_label(actual, label)]
        return f"lacks {json.dumps(lost)}" if lost else None
    actual, expected = (json.dumps(value, sort_keys=True) for value in (actual, expected))
    return f"is {actual}, expected {expected}" if actual != expected else None


class Behavior:
    def __init__(self, recording):
        self.recording = recording
        self.files = {file: {} for file in FILES}
        self.poll_seconds = TIMEOUT_SECONDS

    def add_defaults(self, source, defaults):
        self.files[DEFAULTS] |= {f"{source}: {key}": value for key, value in defaults.items()}

    def add_exit_code(self, key, code):
        self.files[EXIT_CODES][key] = code

    def run(self, situation, node, *commands, **values):
        """Runs commands with the node's configuration, and adds their exit codes and labels."""
        node.env["GLIMPSE_CONFIG"] = node.config
        values = {"api": node.url, **ID, **values}
        for command in commands:
            arguments = [word.format(**values) for word in command.split()]
            if command.startswith(API_COMMANDS):
                arguments += ["--endpoint", node.url]
            self.run_one(f"{situation}: glimpse {command}", node, command, arguments)

    def run_one(self, key, node, command, arguments):
        assert key not in self.files[EXIT_CODES], f"{key} runs twice"

        def is_settled():
            done = node.run(*arguments, check=False)
            self.add_exit_code(key, done.returncode)
            self.files[LABELS].pop(key, None)
            if labels := read_labels(command, done):
                self.files[LABELS][key] = labels
            return not command.startswith(POLLED_COMMANDS) or self.is_as_recorded(key)

        if not poll(is_settled, self.poll_seconds):
            # The scenario has failed, so it does not wait again.
            self.poll_seconds = 0

    def is_as_recorded(self, key):
        return not any(
            difference(file, key, entries[key], self.files)
            for file, entries in self.recording.items()
            if key in entries
        )
