"""Checks the release directory: its checksums, SBOM, licence notices and manual."""

import json
import os
import platform
import re
from pathlib import Path

import links
from common import TARBALL, UNCHECKED, Packages, run
from container import unpack
from machine import expect
from markdown import ROOT, read_page

NOTICES = "THIRD-PARTY-NOTICES.txt"
# For tests, benchmark suites, build scripts, macros and other platforms.
NOT_LINKED = {"proptest", "glimpse-bench", "cc", "serde_derive", "windows-sys", "glimpse-xtask"}
# Notices that no crate has in its own top-level licence file.
PHRASES = {
    "jemalloc": "Jason Evans",
    "zstd": "For Zstandard software",
    "SQLite": "The author disclaims copyright",
    "the code that AWS-LC bundles": "the fiat-crypto authors",
    "a NOTICE file": "This product includes software developed at",
    "a crate without a licence file": "Copyright (c) Geoffroy Couprie",
    "the standard library": "Copyright notices for The Rust Standard Library",
}


def the_release_has_every_file_with_its_checksum(packages: Packages) -> None:
    directory, machine = packages.directory / "packages", platform.machine()
    version = run(packages.binary, "-V").split()[-1]
    endings = [f"-1.{machine}.rpm", f"-linux-{machine}.tar.gz", f"-{machine}.oci.tar", f"-{machine}.cdx.json"]
    names = {f"glimpse-{version}{ending}" for ending in (*endings, "-manual.tar.gz", ".tgz")}
    names |= {packages.find(f"glimpse_{version}-1_*.deb").name, NOTICES, "RELEASE.md"}
    expect(set(os.listdir(directory)) == names | {"SHA256SUMS"}, f"the files are {names}: {os.listdir(directory)}")
    verified = run("sha256sum", "--check", "--strict", "SHA256SUMS", cwd=directory)
    expect(set(verified.splitlines()) == {f"{name}: OK" for name in names}, f"each has a checksum: {verified}")

    notes = (directory / "RELEASE.md").read_text()
    expect(run(packages.binary, "--version").strip() in notes, "the notes name the build")
    expect(f"- {UNCHECKED}\n" in notes, "the notes name the check that could not run")


def a_failed_release_leaves_nothing_and_replaces_nothing(packages: Packages) -> None:
    # Helm runs after the first files have been written.
    error = packages.release("--helm", "/bin/false", output="failed/release", code=1)
    expect("/bin/false" in error, f"the error names the tool: {error}")
    expect(not os.listdir(packages.directory / "failed"), "no file is left")
    expect("already exists" in packages.release(code=1), "a release is not replaced")


def the_sbom_and_the_notices_cover_what_the_binary_links(packages: Packages) -> None:
    text, notices = packages.find("*.cdx.json").read_text(), packages.find(NOTICES).read_text()
    for path in (f"{ROOT}/", str(packages.cache), "/registry/src/", "/tmp/"):
        expect(path not in text + notices, f"neither names {path}")

    sbom = json.loads(text)
    crates = sbom["components"]
    expect(not NOT_LINKED & {crate["name"] for crate in crates}, "only linked crates are listed")
    bundled = {library["name"] for crate in crates for library in crate.get("components", [])}
    expect(bundled == {"aws-lc", "jemalloc", "sqlite", "zstd"}, f"the C libraries are listed: {bundled}")
    needed = {reference for entry in sbom["dependencies"] for reference in entry["dependsOn"]}
    expect(needed == {crate["bom-ref"] for crate in crates}, "the dependency graph has every crate")

    # The binaries' panic messages name source files, which gives a list that does not come from cargo.
    binaries = packages.binary.read_bytes() + packages.binary.with_name("glimpse-harness").read_bytes()
    paths = re.findall(rb"/registry/src/[\w.-]+/([\w.+-]+)/src/", binaries)
    missing = {path.decode() for path in paths} - {f"{crate['name']}-{crate['version']}" for crate in crates}
    expect(paths and not missing, f"the SBOM has the crates that the binary names: {missing}")

    for crate in crates:
        name = f"{crate['name']} {crate['version']}"
        expect(crate["licenses"], f"{name} has a licence")
        expect(name.startswith("glimpse-") or f"\n{name}: " in notices, f"{name} has a licence text")
    for name, phrase in PHRASES.items():
        expect(phrase in notices, f"the notices cover {name}")


def expect_manual(manual: Path) -> None:
    paths = {str(path) for path in manual.rglob("*")}
    for page in [ROOT / "README.md", *ROOT.glob("docs/**/*.md")]:
        expect((manual / page.relative_to(ROOT)).read_bytes() == page.read_bytes(), f"{manual} has {page.name}")
    pages = {path: read_page(path) for path in paths if path.endswith(".md")}
    broken = [problem for page in pages.values() for _, problem in links.broken_links(page, pages, paths)]
    expect(not broken, f"the manual's links work: {broken}")


def every_package_has_the_manual_and_the_notices(packages: Packages) -> None:
    deb, rpm, tarball, manual, chart = (
        packages.directory / "unpacked" / name for name in ("deb", "rpm", "tarball", "manual", "chart")
    )
    for tree, pattern in ((tarball, TARBALL), (manual, "*-manual.tar.gz"), (chart, "*.tgz")):
        tree.mkdir(parents=True)
        run("tar", "-xf", packages.find(pattern), "--strip-components=1", "-C", tree)
    run("dpkg-deb", "--extract", packages.find("*.deb"), deb)
    run("rpm", "--root", rpm, "--install", "--nodeps", "--noscripts", "--excludedocs", packages.find("*.rpm"))

    expect_manual(manual)
    run("cmp", packages.find(NOTICES), chart / NOTICES)
    for tree in (deb, rpm, tarball, unpack(packages) / "rootfs"):
        run("diff", "--recursive", manual, tree / "usr/share/glimpse/manual")
        run("cmp", packages.find(NOTICES), tree / "usr/share/glimpse" / NOTICES)
        run(tree / "usr/bin/glimpse-bench", "--version")
