"""Splits a Markdown file into prose, headings and fenced code blocks."""

import re
import textwrap
from dataclasses import dataclass, field
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
FENCE = re.compile(r"\s*(`{3,}|~{3,})\s*([^\s`]*)[^`]*")
HEADING = re.compile(r"#{1,6}\s+(.*?)\s*")


@dataclass(frozen=True)
class Block:
    """A fenced code block. `place` is its file and line, and `heading` the nearest heading above it."""

    place: str
    heading: str
    language: str
    text: str


@dataclass
class Page:
    path: str
    headings: list[str] = field(default_factory=list)
    blocks: list[Block] = field(default_factory=list)
    # The page with the lines of code blocks left empty, so that line numbers are kept.
    prose: str = ""

    def block(self, heading: str, index: int = 0, language: str = "sh") -> Block:
        """Returns a block by its position among those of the same language under `heading`."""
        found = [block for block in self.blocks if (block.heading, block.language) == (heading, language)]
        if index >= len(found):
            raise LookupError(f"{self.path} has no {language} block number {index + 1} under {heading!r}")
        return found[index]


def read_page(path: str) -> Page:
    """Reads the file at `path`, which is relative to the root of the repository."""
    page = Page(path)
    fence, language, start = "", "", 0
    lines = (ROOT / path).read_text(encoding="utf-8").splitlines()
    for number, line in enumerate(lines, 1):
        match = FENCE.fullmatch(line)
        if match and not fence:
            fence, language, start = match[1], match[2], number
        elif match and match[1].startswith(fence) and not match[2]:
            text = textwrap.dedent("\n".join(lines[start : number - 1])) + "\n"
            page.blocks.append(Block(f"{path}:{start}", page.headings[-1] if page.headings else "", language, text))
            fence = ""
        elif not fence:
            page.prose += line
            if heading := HEADING.fullmatch(line):
                page.headings.append(heading[1])
        page.prose += "\n"
    if fence:
        raise ValueError(f"{path}:{start}: the code block is not closed")
    return page
