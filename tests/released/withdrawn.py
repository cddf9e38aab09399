"""Lists the parts of the last release's interface that this build has dropped. CHANGELOG.md describes each."""

import re

# Regular expressions, such as r"--old-flag( VALUE)?$".
PATTERNS = (
    # The default has changed.
    r"^(node|edge|edge up): edge\.unverified$",
    # The default has gained "luks".
    r"^(node|edge|edge up): image_format\.container_formats$",
    # These limits follow the disk or the image's size unless they are set.
    r"^(node|edge|edge up): (limits\.(image_size_cap|resumable_max_append)|import\.staging_size|outbound\.timeout)$",
    r"^(node|edge|edge up): import\.(conversion\.(cpu_time|timeout)|decompression\.timeout)$",
    r"^(node|edge|edge up|Nova): edge\.nova\.budget$",
    # The default has become true.
    r"^((file|RBD|S3|Swift|HTTP) store|Glance's files): stores\[\d\]\.thin_provisioning$",
    # A node does not start with this file, so its warning has become an error.
    r"^no server: glimpse check --config warning\.toml$",
)


def is_withdrawn(entry):
    """Takes the name of a recorded item or default, or one of an item's facts."""
    return any(re.search(pattern, entry) for pattern in PATTERNS)
