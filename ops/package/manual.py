"""Selects the files of the packaged manual. They keep their paths, so that links and the paths in messages work."""

import re
from pathlib import Path

from crates import ROOT

# `glimpse doctor` looks for this directory, relative to its binary.
DIRECTORY = "usr/share/glimpse/manual"
RELATIVE_LINK = re.compile(r"\]\(([^\s:#)]+)[#)]")


def files() -> set[Path]:
    """Returns the README, the pages in docs/, and every file that their links lead to, directly or not."""
    found: set[Path] = set()
    pending = [ROOT / "README.md", *ROOT.glob("docs/**/*.md")]
    while pending:
        path = pending.pop().resolve()
        if path.is_dir():
            pending += [child for child in path.iterdir() if child.is_file()]
        elif path.is_file() and path not in found:
            found.add(path)
            if path.suffix == ".md":
                pending += [path.parent / link for link in RELATIVE_LINK.findall(path.read_text(encoding="utf-8"))]
    return found
