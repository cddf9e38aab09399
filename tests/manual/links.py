"""Stage `lint-links`: checks the relative links and anchors of every Markdown file, without using the network.

Targets are looked up in git's list of files, so a link to an ignored file fails here as it would in a fresh clone.
The pages that source files name must exist too.
"""

import posixpath
import re
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from fnmatch import fnmatchcase
from pathlib import PurePosixPath
from urllib.parse import unquote, urlsplit

from markdown import ROOT, Page, read_page

# In these pages, code spans that begin with a top-level directory must also exist.
PAGES_WITH_PATHS = ("ARCHITECTURE.md", "CONTRIBUTING.md", "EXTENDING.md", "tests/STAGES.md")
MANUAL = ("docs/", "README.md", "CHANGELOG.md")
INDEX = "docs/README.md"
RELEASES_PAGE = "docs/reference/releases.md"

CODE_SPAN = re.compile(r"(?<!`)(`+)(?!`)((?:[^\n]|\n(?!\n))+?)(?<!`)\1(?!`)")
# An inline link or image, a link definition, or an HTML attribute.
LINK = re.compile(r"""(?:\]\(\s*<?|^ {0,3}\[[^\]^]+\]: +<?|\b(?:href|src)=")([^\s)>"]+)""", re.MULTILINE)


def repository_paths() -> set[str]:
    """Returns the files that are tracked, or new and not ignored, and the directories that contain them."""
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    listed = subprocess.check_output(command, cwd=ROOT, text=True).split("\0")
    files = {file for file in listed if file and (ROOT / file).exists()}
    return files | {str(parent) for file in files for parent in PurePosixPath(file).parents}


def anchors(page: Page) -> set[str]:
    """Returns the anchors that GitHub gives to the headings, and those set in HTML."""
    found = set(re.findall(r'<a (?:id|name)="([^"]+)"', page.prose))
    seen: Counter[str] = Counter()
    for heading in page.headings:
        text = re.sub(r"\]\([^)]*\)", "", heading)
        anchor = re.sub(r"[^\w -]", "", text.lower()).replace(" ", "-")
        found.add(f"{anchor}-{seen[anchor]}" if seen[anchor] else anchor)
        seen[anchor] += 1
    return found


def broken_links(page: Page, pages: dict[str, Page], paths: set[str]) -> Iterator[tuple[int, str]]:
    """Yields the offset in the page's prose and a description of each broken link."""
    text = CODE_SPAN.sub(lambda span: " " * len(span[0]), page.prose)
    for link in LINK.finditer(text):
        url = urlsplit(link[1])
        if url.scheme or url.netloc:
            continue
        target = page.path
        if url.path:
            target = posixpath.normpath(posixpath.join(posixpath.dirname(page.path), unquote(url.path)))
        if target not in paths:
            yield link.start(), f"link {link[1]}: {target} does not exist"
        elif url.fragment and target in pages and unquote(url.fragment) not in anchors(pages[target]):
            yield link.start(), f"link {link[1]}: {target} has no such heading"


def broken_paths(page: Page, paths: set[str]) -> Iterator[tuple[int, str]]:
    """Like `broken_links`, for code spans that begin with a top-level directory. A path may contain `*`."""
    for span in CODE_SPAN.finditer(page.prose):
        word = re.split(r"[\s:]", span[2])[0]
        top, slash, _ = word.partition("/")
        if slash and top in paths and not any(fnmatchcase(path, posixpath.normpath(word)) for path in paths):
            yield span.start(), f"path {word} does not exist"


def missing_pages(paths: set[str]) -> Iterator[str]:
    """Checks the pages that messages, alert rules and comments name. The fixtures of releases never change."""
    command = ["git", "grep", "-InoE", r"docs/[a-z/-]+\.md", "--", ":!*.md", ":!tests/released"]
    for line in subprocess.check_output(command, cwd=ROOT, text=True).splitlines():
        place, _, page = line.rpartition(":")
        if page not in paths:
            yield f"{place}: {page} does not exist"


def named_releases(manual: dict[str, str], paths: set[str]) -> Iterator[str]:
    """Only the page of releases and the line under the benchmark tables may name the commit of a release."""
    commits = [found[1] for path in paths if (found := re.fullmatch(r"tests/released/([0-9a-f]{7})[0-9a-f]*", path))]
    for path, text in manual.items():
        for number, line in enumerate(text.splitlines(), 1):
            is_allowed = path == RELEASES_PAGE or (path == "docs/performance.md" and line.startswith("Builds:"))
            if not is_allowed and any(commit in line for commit in commits):
                yield f"{path}:{number}: call a release by its version, which {RELEASES_PAGE} lists"


def unlisted_pages(pages: dict[str, Page]) -> Iterator[str]:
    """The index must lead to every page of the manual."""
    listed = {f"docs/{urlsplit(link[1]).path}" for link in LINK.finditer(pages[INDEX].prose)}
    for path in pages:
        if path.startswith("docs/") and path != INDEX and path not in listed:
            yield f"{INDEX}: add a link to {path}"


def main() -> int:
    paths = repository_paths()
    pages = {path: read_page(path) for path in sorted(paths) if path.endswith(".md")}
    problems = [(page, *found) for page in pages.values() for found in broken_links(page, pages, paths)]
    problems += [(pages[path], *found) for path in PAGES_WITH_PATHS for found in broken_paths(pages[path], paths)]
    for page, offset, problem in problems:
        line = page.prose.count("\n", 0, offset) + 1
        print(f"{page.path}:{line}: {problem}", file=sys.stderr)
    manual = {path: (ROOT / path).read_text("utf-8") for path in pages if path.startswith(MANUAL)}
    others = [*missing_pages(paths), *named_releases(manual, paths), *unlisted_pages(pages)]
    for problem in others:
        print(problem, file=sys.stderr)
    print(f"checked {len(pages)} pages: {len(problems) + len(others)} problems")
    return 1 if problems or others else 0


if __name__ == "__main__":
    sys.exit(main())
