"""Compares the public items of each crate with its checked-in list, or rewrites the lists."""

import difflib
from pathlib import Path

from .listing import crate_lines, display_paths
from .rustdoc import Api

LISTS_DIR = Path(__file__).resolve().parent / "lists"
BANNER = "# The public items of {crate}. `cargo xtask public-api` writes this file.\n"
ADVICE = """\
The public API differs from its lists. Every item in a list is permanent once it is released. Make a new item private,
or mark it #[doc(hidden)] if only Glimpse's own crates need it. If other programs need it, run `cargo xtask public-api`
and commit the lists."""


def current_lists(api: Api) -> dict[Path, str]:
    """Returns the text that each list must have. The text is empty for the list of a crate that no longer exists."""
    paths = display_paths(api)
    lists = dict.fromkeys(LISTS_DIR.glob("*.txt"), "")
    for crate in api.crates:
        lines = "".join(f"{line}\n" for line in crate_lines(api, crate, paths))
        lists[LISTS_DIR / f"{crate.name}.txt"] = BANNER.format(crate=crate.name) + lines
    return lists


def update(api: Api) -> None:
    """Rewrites the lists."""
    LISTS_DIR.mkdir(exist_ok=True)
    for file, text in current_lists(api).items():
        if text:
            file.write_text(text, encoding="utf-8")
        else:
            file.unlink()


def check(api: Api) -> None:
    """Prints the differences and exits with an error if a list is out of date."""
    lists = current_lists(api)
    differences: list[str] = []
    for file, text in sorted(lists.items()):
        listed = file.read_text(encoding="utf-8").splitlines() if file.exists() else []
        differences += difflib.unified_diff(listed, text.splitlines(), file.name, "this build", n=0, lineterm="")
    if differences:
        raise SystemExit("\n".join([*differences, "", ADVICE]))
    count = sum(text.count("\n") - 1 for text in lists.values())
    print(f"The lists of {len(lists)} crates match this build: {count} lines.")
