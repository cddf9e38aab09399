"""Collects the licence notices of the third-party code in the packaged binaries.

Every licence and NOTICE file of a crate is copied unchanged, at any depth. That includes those of bundled code, whose
licence the crate's manifest often omits.
"""

import html
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from crates import ROOT, Crate, linked_crates

FILE_NAME = "THIRD-PARTY-NOTICES.txt"
INTRODUCTION = """Third-party software in Glimpse

The Glimpse binaries contain the crates below, the code that they bundle, and the Rust standard library. The source code
of each crate is available unchanged from crates.io, under this name and version. Where a choice of licences is offered,
all their texts are included. The Zstandard library is used under its BSD licence.
"""
# Matches the path of a licence file, or of any file in a directory of licences.
LICENSE_PATH = re.compile(r"(^|/)(\.licen[cs]es/|(un)?licen[cs]e|copying|copyright|notice)", re.IGNORECASE)
SOURCE_SUFFIXES = {".rs", ".toml", ".yml"}
# Bundled code whose only notice is the first comment of a source file.
NOTICE_IN_HEADER = {"libsqlite3-sys": "sqlite3/sqlite3.h"}
RULE = "=" * 80


def read(path: Path) -> str:
    return path.read_text(encoding="utf-8", errors="replace")


def texts_of(crate: Crate, standard_texts: Path) -> Iterator[tuple[str, str]]:
    """Yields the origin and the text of each notice of a crate."""
    files = sorted(path.relative_to(crate.directory) for path in crate.directory.rglob("*") if path.is_file())
    found = [str(path) for path in files if LICENSE_PATH.search(str(path)) and path.suffix not in SOURCE_SUFFIXES]
    for path in found:
        yield path, read(crate.directory / path)
    if header := NOTICE_IN_HEADER.get(crate.name):
        yield header, read(crate.directory / header).partition("*****")[0]

    # Some crates are published without the text of their own licence.
    if not any(LICENSE_PATH.match(path) and not path.startswith("NOTICE") for path in found):
        authors = ", ".join(crate.authors) or f"the authors of {crate.name}"
        for name in re.split(" OR | AND ", crate.license):
            standard = standard_texts / f"{name.strip('()')}.txt"
            if not standard.is_file():
                sys.exit(f"error: {crate.name} {crate.version} has no licence file, and {standard} does not exist")
            yield f"standard text of {standard.stem}", read(standard).replace("<year> <copyright holders>", authors)


def plain_text(page: str) -> str:
    return re.sub(r"\n\s*\n", "\n\n", html.unescape(re.sub(r"<[^>]*>", "", page)))


def render() -> str:
    sysroot = subprocess.check_output(["rustc", "--print=sysroot"], cwd=ROOT, text=True).strip()
    rust = Path(sysroot, "share/doc/rust")
    library = rust / "COPYRIGHT-library.html"
    if not library.is_file():
        sys.exit(f"error: the licence notices need {library}; use a toolchain from rustup")

    crates = {key: crate for key, crate in linked_crates().items() if crate.is_third_party}
    origins: dict[str, list[str]] = {}
    for key, crate in crates.items():
        for origin, text in texts_of(crate, rust / "licenses"):
            origins.setdefault(text.strip("\n"), []).append(f"{key}: {origin}")
    origins[plain_text(read(library)).strip()] = ["The Rust standard library"]

    lines = [INTRODUCTION, *(f"{key} ({crate.license})" for key, crate in crates.items())]
    for text, names in origins.items():
        lines += ["", RULE, *names, RULE, "", text]
    return "\n".join(lines) + "\n"
