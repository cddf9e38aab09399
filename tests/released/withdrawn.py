"""Lists the parts of the last release's interface that this build has dropped. CHANGELOG.md describes each."""

import re

# Regular expressions, such as r"--old-flag( VALUE)?$".
PATTERNS = (
    # The default has changed.
    r"^(node|edge|edge up): edge\.unverified$",
    # The default has gained "luks".
    r"^(node|edge|edge up): image_format\.container_formats$",
    # A node does not start with this file, so its warning has become an error.
    r"^no server: glimpse check --config warning\.toml$",
)


def is_withdrawn(entry):
    """Takes the name of a recorded item or default, or one of an item's facts."""
    return any(re.search(pattern, entry) for pattern in PATTERNS)
