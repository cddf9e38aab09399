"""What the parts of stage `package` share: the built packages, and a way to run programs."""

import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from machine import TIMEOUT
from markdown import ROOT
from rig.waiting import Failure

TARBALL = "*-linux-*.tar.gz"
UNCHECKED = "advisories: their database could not be fetched"


def run(*command: str | Path, code: int = 0, cwd: Path | None = None) -> str:
    """Returns a command's standard output, and also its standard error if the expected exit `code` is not 0."""
    done = subprocess.run(
        command, cwd=cwd, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=6 * TIMEOUT
    )
    if done.returncode != code:
        raise Failure(f"exit code {done.returncode} of {command}:\n{done.stdout[-3000:]}{done.stderr[-3000:]}")
    return done.stdout + (done.stderr if code else "")


@dataclass(frozen=True)
class Packages:
    binary: Path
    # The directory in which the Debian trees are kept between runs.
    cache: Path
    # The directory of this run.
    directory: Path
    helm: Path
    syft: Path
    # The directory of the OpenStack client.
    clients: Path

    def build(self, *options: str | Path, output: str, script: str = "build.py", code: int = 0) -> str:
        paths = ["--binary", self.binary, "--output", self.directory / output, "--image-base", self.cache / "base"]
        return run(sys.executable, ROOT / "ops/package" / script, "--fast", *paths, *options, code=code)

    def release(self, *options: str, output: str = "packages", code: int = 0) -> str:
        tools = ["--helm", self.helm, "--syft", self.syft]
        return self.build(*tools, "--unchecked", UNCHECKED, *options, output=output, script="release.py", code=code)

    def build_released_deb(self, commit: str, binary: Path) -> None:
        """Builds the deb of a release, with that release's own scripts, units and configuration files."""
        source, archive = self.directory / "release-source", self.directory / "release-source.tar"
        source.mkdir()
        run("git", "archive", "--output", archive, commit, cwd=ROOT)
        run("tar", "-xf", archive, cwd=source)
        options = ["--fast", "--format", "deb", "--binary", binary, "--output", self.directory / "release"]
        # Only the release's node is built, so its deb gets the load harness of this checkout.
        options += ["--harness", self.binary.with_name("glimpse-harness")]
        run(sys.executable, source / "ops/package/build.py", *options)

    def find(self, pattern: str, output: str = "packages") -> Path:
        (path,) = (self.directory / output).glob(pattern)
        return path


def overlay(lower: Path, directory: Path) -> Path:
    """Mounts a writable view of `lower`, and returns its path."""
    upper, work, root = (directory / name for name in ("upper", "work", "root"))
    for path in (upper, work, root):
        path.mkdir(parents=True)
    run("mount", "-t", "overlay", "-o", f"lowerdir={lower},upperdir={upper},workdir={work}", "overlay", root)
    return root
