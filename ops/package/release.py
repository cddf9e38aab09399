"""Writes all files of a release into a new directory. `cargo xtask release` runs this."""

import argparse
import os
import platform
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import manual
import notices
import sbom
from build import (
    FORMATS,
    Build,
    absolute,
    argument_parser,
    build_formats,
    create_archive,
    install_files,
    install_harness,
    run,
    write,
)
from crates import ROOT


def build_chart(build: Build, helm: Path, work: Path) -> None:
    chart = shutil.copytree(ROOT / "ops/helm/glimpse", work / "chart")
    for file in (ROOT / "LICENSE", build.output / notices.FILE_NAME):
        shutil.copy(file, chart)
    run(helm, "package", chart, "--version", build.version, "--app-version", build.version, cwd=build.output)


def write_release(build: Build, options: argparse.Namespace, work: Path) -> None:
    binary, name = options.binary, f"glimpse-{build.version}"
    write(build.output / f"{name}-{platform.machine()}.cdx.json", sbom.render(options.syft, build.version))
    checks = "\n".join(f"- {check}" for check in options.unchecked) or "None."
    write(build.output / "RELEASE.md", build.fill("RELEASE.md.in", BUILD=run(binary, "--version"), UNCHECKED=checks))

    files = work / "files"
    install_files(binary, files)
    install_harness(options, files)
    shutil.copy(files / "usr/share/glimpse" / notices.FILE_NAME, build.output)
    build_chart(build, options.helm, work)
    build_formats(build, files, FORMATS)
    create_archive(build, files / manual.DIRECTORY, f"{name}-manual")

    write(build.output / "SHA256SUMS", run("sha256sum", *sorted(os.listdir(build.output)), cwd=build.output) + "\n")


def main() -> None:
    parser = argument_parser(__doc__)
    parser.add_argument("--helm", type=absolute, required=True, help="the helm binary")
    parser.add_argument("--syft", type=absolute, required=True, help="the syft binary")
    parser.add_argument("--unchecked", action="append", default=[], help="a check that could not run (can be repeated)")
    options = parser.parse_args()
    if options.output.exists():
        sys.exit(f"error: {options.output} already exists")

    # The directory gets its name only when it is complete.
    os.umask(0o022)
    options.output.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix=".incomplete-", dir=options.output.parent) as work:
        build = Build.from_options(options, Path(work, "output"))
        write_release(build, options, Path(work))
        run("sync", build.output, *build.output.iterdir())
        build.output.rename(options.output)
    print(*sorted(options.output.iterdir()), sep="\n")


if __name__ == "__main__":
    try:
        main()
    except (OSError, subprocess.CalledProcessError) as error:
        sys.exit(f"error: {error}")
