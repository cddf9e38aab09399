"""Builds the image's base with `librbd1` from another repository. Unlike the other tests, it needs Debian's mirror."""

import os
import tempfile
from pathlib import Path

from common import Packages, run
from machine import expect
from markdown import ROOT, read_page

EXAMPLE = read_page("docs/install.md").block("Build the image with a newer Ceph library", language="text").text
MAKE_REPOSITORY = r"""
    chmod 755 .
    mkdir -p package/DEBIAN dists/bookworm/main/binary-$(dpkg --print-architecture)
    printf '%s\n' 'Package: librbd1' "Version: $0" 'Architecture: all' 'Maintainer: test' 'Description: empty' \
        >package/DEBIAN/control
    dpkg-deb --build package librbd1.deb
    apt-ftparchive packages . >$(echo dists/bookworm/main/binary-*)/Packages
    apt-ftparchive -o APT::FTPArchive::Release::Codename=bookworm release dists/bookworm >Release

    export GNUPGHOME=$(mktemp -d)
    trap 'gpgconf --kill all; rm -r "$GNUPGHOME"' EXIT
    gpg --batch --passphrase '' --quick-generate-key test ed25519
    gpg --export >ceph.gpg
    gpg --clearsign <Release >dists/bookworm/InRelease
"""


def build_base(tree: Path, version: str, code: int) -> str:
    """Runs base.sh with the manual's file, changed to name a signed repository that has this version of `librbd1`."""
    # apt's own user must be able to read the repository.
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        run("sh", "-ec", MAKE_REPOSITORY, version, cwd=Path(name))
        fields = dict(line.split(": ") for line in EXAMPLE.splitlines())
        fields |= {"URIs": f"copy:{name}", "Signed-By": f"{name}/ceph.gpg"}
        sources = Path(name, "ceph.sources")
        sources.write_text("".join(f"{key}: {value}\n" for key, value in fields.items()))
        return run("env", f"CEPH_SOURCES={sources}", ROOT / "ops/package/image/base.sh", tree, code=code)


def the_image_takes_librbd_from_a_named_repository(packages: Packages) -> None:
    tree = packages.directory / "ceph-base"
    expect("need 20.2.4 or later" in build_base(tree, "20.2.3-1", code=1), "a library that is too old is refused")

    build_base(tree, "19.2.6-1", code=0)
    installed = run("dpkg-query", f"--root={tree}", "--show", "librbd1")
    expect(installed.split() == ["librbd1", "19.2.6-1"], "the repository's library is installed")
    expect(not os.listdir(tree / "etc/apt/sources.list.d"), "the image does not name the repository")
