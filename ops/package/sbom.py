"""Makes the CycloneDX software bill of materials (SBOM) of the packaged binaries, with Syft."""

import json
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from crates import PROGRAMS, Crate, linked_crates

# The C libraries that crates bundle: name, licence, and the file and the pattern that give the library's version.
BUNDLED = {
    "aws-lc-sys": ("aws-lc", "Apache-2.0 OR ISC", "aws-lc/include/openssl/base.h", r'NUMBER_STRING "(.+)"'),
    "libsqlite3-sys": ("sqlite", "blessing", "sqlite3/sqlite3.h", r'#define SQLITE_VERSION +"(.+)"'),
    "tikv-jemalloc-sys": ("jemalloc", "BSD-2-Clause", "Cargo.toml", r'\nversion = ".*\+([\d.]+)'),
    "zstd-sys": ("zstd", "BSD-3-Clause", "Cargo.toml", r'\nversion = ".*\+zstd\.([\d.]+)'),
}

Json = dict[str, Any]


def scan(syft: Path, crates: dict[str, Crate], version: str) -> Json:
    """Runs Syft on a lock file of only these crates. The workspace's lock file also has those of tests and tools."""
    entries = [
        f'[[package]]\nname = "{crate.name}"\nversion = "{crate.version}"\n'
        f"dependencies = {json.dumps(sorted(crate.dependencies))}\n"
        for crate in crates.values()
    ]
    command = [str(syft), "scan", "dir:.", "--quiet", "--output=cyclonedx-json@1.6"]
    command += ["--source-name=glimpse", f"--source-version={version}"]
    # The file metadata would name the temporary directory.
    settings = {"SYFT_CHECK_FOR_APP_UPDATE": "false", "SYFT_FILE_METADATA_SELECTION": "none"}
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "Cargo.lock").write_text("\n".join(entries))
        document: Json = json.loads(subprocess.check_output(command, cwd=directory, env=os.environ | settings))
    return document


def bundled_library(crate: Crate) -> Json:
    name, expression, file, pattern = BUNDLED[crate.name]
    version = re.search(pattern, (crate.directory / file).read_text(encoding="utf-8"))
    if not version:
        sys.exit(f"error: {file} of {crate.name} does not give the version of {name}; update ops/package/sbom.py")
    return {
        "type": "library",
        "name": name,
        "version": version[1],
        "purl": f"pkg:generic/{name}@{version[1]}",
        "licenses": [{"expression": expression}],
    }


def render(syft: Path, version: str) -> str:
    crates = linked_crates()
    document = scan(syft, crates, version)
    product = document["metadata"]["component"]
    product["type"] = "application"

    # Add what a lock file does not record.
    programs = []
    for component in document["components"]:
        crate = crates[f"{component['name']} {component['version']}"]
        if crate.license:
            component["licenses"] = [{"expression": crate.license}]
        if crate.name in BUNDLED:
            component["components"] = [bundled_library(crate)]
        if crate.name in PROGRAMS:
            programs.append(component["bom-ref"])
    document["dependencies"].append({"ref": product["bom-ref"], "dependsOn": programs})
    return json.dumps(document, indent=2) + "\n"
