"""What the parts of stage `package` share: the built packages, and a way to run programs."""

import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from machine import TIMEOUT, Failure
from markdown import ROOT


def run(*command: str | Path, code: int = 0, cwd: Path | None = None) -> str:
    """Returns a command's standard output, and also its standard error if the expected exit `code` is not 0."""
    done = subprocess.run(
        command, cwd=cwd, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=3 * TIMEOUT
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

    def build(self, *options: str | Path, output: str = "packages") -> None:
        paths = ["--binary", self.binary, "--output", self.directory / output, "--image-base", self.cache / "base"]
        run(sys.executable, ROOT / "ops/package/build.py", "--fast", *paths, *options)

    def build_release(self, commit: str, binary: Path) -> None:
        """Builds the deb of a release, with that release's own scripts, units and configuration files."""
        source, archive = self.directory / "release-source", self.directory / "release-source.tar"
        source.mkdir()
        run("git", "archive", "--output", archive, commit, "ops", "LICENSE", cwd=ROOT)
        run("tar", "-xf", archive, cwd=source)
        options = ["--fast", "--format", "deb", "--binary", binary, "--output", self.directory / "release"]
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
