"""Asks cargo which crates the packaged binaries link. The licence notices and the SBOM both start from this list."""

import json
import os
import re
import subprocess
from dataclasses import dataclass, field
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
# The crates of the binaries.
PROGRAMS = ("glimpse-node", "glimpse-harness")


@dataclass
class Crate:
    name: str
    version: str
    # An SPDX expression.
    license: str
    authors: list[str]
    directory: Path
    is_third_party: bool
    # Each as "NAME VERSION".
    dependencies: set[str] = field(default_factory=set)


def cargo(*arguments: str) -> str:
    return subprocess.check_output([os.environ.get("CARGO", "cargo"), *arguments, "--locked"], cwd=ROOT, text=True)


def linked_crates() -> dict[str, Crate]:
    """Returns the crates by "NAME VERSION", without those for tests, build scripts, macros and other platforms."""
    metadata = json.loads(cargo("metadata", "--format-version=1", "--filter-platform=host-tuple"))
    known = {
        f"{package['name']} {package['version']}": Crate(
            name=package["name"],
            version=package["version"],
            # Old manifests separate alternatives with a slash.
            license=re.sub(" ?/ ?", " OR ", package["license"] or ""),
            authors=package["authors"],
            directory=Path(package["manifest_path"]).parent,
            is_third_party=package["source"] is not None,
        )
        for package in metadata["packages"]
    }

    # `cargo metadata` merges the features of the whole workspace. `cargo tree` resolves them as the build does.
    packages = [f"--package={program}" for program in PROGRAMS]
    tree = cargo("tree", *packages, "--edges=normal,no-proc-macro", "--prefix=depth", "--color=never")
    linked: dict[str, Crate] = {}
    ancestors: list[Crate] = []
    for depth, name, version in re.findall(r"^(\d+)(\S+) v(\S+)", tree, re.MULTILINE):
        key = f"{name} {version}"
        del ancestors[int(depth) :]
        if ancestors:
            ancestors[-1].dependencies.add(key)
        ancestors.append(known[key])
        linked[key] = known[key]
    return dict(sorted(linked.items()))
