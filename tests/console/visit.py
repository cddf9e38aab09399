"""Opens pages of a node that another test has started, expects texts on them, and saves screenshots.

visit.py CONSOLE_URL TOKEN_FILE SCREENSHOT_DIRECTORY PAGES

PAGES is a JSON object with a list of texts for each page.
"""

import json
import sys
import tempfile
from pathlib import Path
from types import SimpleNamespace

from browser import running_browser


def main(console: str, token_file: str, screenshots: str, pages: str) -> None:
    node = SimpleNamespace(console=console, token=Path(token_file).read_text().strip())
    with tempfile.TemporaryDirectory() as profile, running_browser(Path(profile), Path(screenshots)) as browser:
        browser.unlock(node)
        for page, expected in json.loads(pages).items():
            browser.open(node, page, *expected)
            browser.assert_fits()
            browser.screenshot(page.partition("?")[0])
        browser.check_logs()


if __name__ == "__main__":
    main(*sys.argv[1:])
