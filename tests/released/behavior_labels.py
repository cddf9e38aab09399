"""Finds the labels and the column headings in the text output of a command."""

import re

# The first cell of a row: the name of a field, or a result such as `deleted`. More than three words are a message.
FIRST_CELL = r"^([a-z][\w.-]*(?: [a-z]+){0,2})(?:  |$)"
BEFORE_COLON = r"^ *([A-Za-z]+): "
AFTER_COUNT = r"(?:^|[,:] )\d[\d.]* (?:\w*B )?([a-z][a-z ]*)(?=,|$)"
# Maps the start of a command to the patterns of its labels. Other commands have FIRST_CELL.
PATTERNS = {
    "--help": [r"^(Usage|Commands|Options):"],
    "--version": [r"^(\w+) \d", r"(?:\(|, )([a-z ]+) \w+(?=[,)])"],
    "catalog forget": [r"  ([a-z]+)  "],
    "catalog rollback": [r"  ([a-z]+)  "],
    "catalog sync": [r"  ([a-z]+)  "],
    "cluster init": [r"^ +(glimpse [a-z -]+) "],
    "cluster status": [BEFORE_COLON, AFTER_COUNT, r"(?:^|, )([a-z]+(?: [a-z]+)*) [\w-]+(?=,|$)"],
    "cluster token": [r"^ +(glimpse [a-z -]+) "],
    "completions": [],
    "config from-glance": [r"^glimpse: ([a-z]+)  "],
    "doctor": [BEFORE_COLON, r"^\w+: (?:\d+ )?(\w+?)s?$"],
    "policy explain": [r"^([a-z]+)"],
    "registry check": [AFTER_COUNT],
    "registry compare": [AFTER_COUNT],
    "replicate": [FIRST_CELL, AFTER_COUNT],
    "store check": [r"^  ([a-z]+)", r"^  [a-z]+ +([a-z-]+)"],
    "usage": [BEFORE_COLON],
}
# Only `cluster status` has headings in lower case.
HEADINGS = r"^[A-Z_/]+(?:  +[A-Z_/]+)+$|\A[a-z_]+(?:  +[a-z_]+){4,}$"


def read_labels(command, done):
    """Returns a list of headings for each table of a finished command, followed by its labels."""
    # This command prints a configuration, so its report goes to standard error.
    text = done.stderr if command.startswith("config from-glance") else done.stdout
    tables = [line.split() for line in re.findall(HEADINGS, text, re.MULTILINE)]
    own_patterns = (patterns for start, patterns in PATTERNS.items() if command.startswith(start))
    patterns = next(own_patterns, [FIRST_CELL])

    # A table ends at an empty line, and its rows hold values.
    text = re.sub(rf"(?m)(?:{HEADINGS})(?:\n.+)*", "", text)
    return tables + sorted({label for pattern in patterns for label in re.findall(pattern, text, re.MULTILINE)})
