"""Stage `console`: tests the web console in Chromium against three nodes and an edge, and saves screenshots."""

import argparse
import math
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import samples
import troubles
from browser import running_browser
from checks import CHECKS, Scene
from cloud import running_cloud

SUITES = ["pages", "troubles", "remote"]
README_PICTURE = Path(__file__).resolve().parents[2] / "docs" / "console.png"


def prepare(scene: Scene) -> None:
    """Creates the sample images, makes traffic, and leaves one boot learned and one being recorded."""
    scene.images = samples.create_catalog(scene.nodes)
    samples.boot(scene.edge, scene.images[samples.DEBIAN])
    scene.edge.admin("POST", "/boot-sets/learn")
    samples.boot(scene.edge, scene.images["rocky-9.6-base"])
    for node, first_chunk in zip(scene.nodes, (0, 14, 30), strict=True):
        samples.read(node, scene.images[samples.DEBIAN], first_chunk, 12)
    samples.run_traffic([scene.nodes[0], scene.edge], scene.images, 6)


def write_readme_picture(scene: Scene) -> None:
    """Fills the plots' default range of five minutes with traffic."""
    samples.run_traffic([scene.nodes[0]], scene.images, 300)
    scene.browser.unlock(scene.nodes[0])
    scene.browser.resize(1360, 920, scale=1.5)
    scene.browser.open(scene.nodes[0], "overview", "3 of 3", "can be uploaded")
    scene.browser.driver.save_screenshot(README_PICTURE)


def run_checks(
    options: argparse.Namespace, suite: str, checks: list[Callable[[Scene], None]], settings: dict[str, object]
) -> None:
    """Runs the checks against three new nodes and an edge."""
    screenshots = options.dir.resolve() / "screenshots"
    bulk = (1_000_000, math.inf) if options.full else (20_000, 60)
    with (
        tempfile.TemporaryDirectory(dir=screenshots.parent) as folder,
        running_cloud(options.binary.resolve(), Path(folder), settings) as (nodes, edge),
        running_browser(Path(folder) / "profile", screenshots) as browser,
    ):
        try:
            scene = Scene(browser, nodes, edge, {}, *bulk)
            for check in checks:
                start = time.monotonic()
                check(scene)
                browser.check_logs()
                print(f"ok {check.__name__} ({time.monotonic() - start:.0f} s)", flush=True)
        finally:
            for server in [*nodes, edge]:
                shutil.copy(server.folder / "log", options.dir / f"{suite}-{server.name}.log")
            print(f"screenshots and logs: {options.dir}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--binary", type=Path, required=True, help="the glimpse binary")
    parser.add_argument("--dir", type=Path, required=True, help="a directory on a disk, for data and screenshots")
    parser.add_argument("--full", action="store_true", help="create a million images, not up to 20,000 in a minute")
    parser.add_argument("--readme", action="store_true", help="write docs/console.png instead of testing")
    parser.add_argument("--suite", choices=SUITES, action="append", help="run only this one (can be repeated)")
    options = parser.parse_args()
    shutil.rmtree(options.dir / "screenshots", ignore_errors=True)
    (options.dir / "screenshots").mkdir(parents=True)
    if options.readme:
        run_checks(options, "readme", [prepare, write_readme_picture], {})
        return

    suites = options.suite or SUITES
    if "pages" in suites:
        run_checks(options, "pages", [prepare, *CHECKS], {})
    if "troubles" in suites:
        run_checks(options, "troubles", troubles.CHECKS, troubles.SETTINGS)
    if "remote" in suites:
        script = [sys.executable, Path(__file__).with_name("remote.py"), options.binary, options.dir]
        subprocess.run(["unshare", "--net", "--map-root-user", *script], check=True)


if __name__ == "__main__":
    main()
