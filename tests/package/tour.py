"""Follows the README's tour with the deb and with the tarball, each on a clean Debian that has no checkout."""

import json
import os
import re
import shlex
import shutil

from common import TARBALL, Packages, run
from machine import expect, until
from markdown import read_page
from service import INSTALL, Debian, boot

README = read_page("README.md")
IMAGES = "http://127.0.0.1:9292/v2/images"
ADMIN = "http://127.0.0.1:9295"


def follow_tour(packages: Packages, debian: Debian) -> None:
    def client(script: str) -> str:
        """Runs the host's clients in the guest's network, so that the guest needs nothing but Glimpse."""
        home = debian.root / "root"
        # `pip install` finds its package in the client environment, and asks no index.
        environment = ["env", "-i", f"PATH={packages.clients}:{os.environ['PATH']}", f"HOME={home}", "PIP_NO_INDEX=1"]
        shell = ["bash", "-eo", "pipefail", "-c", script]
        return run("nsenter", "--net", f"--target={debian.init}", *environment, *shell, cwd=home)

    until("the node is ready", lambda: client(f"curl -fsS {ADMIN}/ready") is not None)

    # The tour's curl commands exit with code 0 whatever the HTTP status is.
    output = client(README.block("A short tour", 0).text)
    record, end = json.JSONDecoder().raw_decode(output)
    expect((record["status"], record["size"]) == ("active", 5 << 20), f"the image is active with 5 MiB: {record}")
    expect(re.fullmatch(r"0{8}:( \w{4}){8}  .{16}", output[end:].strip("\n")), f"only 16 bytes follow: {output}")
    expect(not json.loads(client(f"curl -fsS {IMAGES}"))["images"], "the tour deletes its image")

    client(README.block("A short tour", 1).text + "cmp disk.qcow2 copy.qcow2")
    (record,) = json.loads(client(f"curl -fsS {IMAGES}"))["images"]
    expect("file format: qcow2" in client(f"qemu-img info {IMAGES}/{record['id']}/file"), "QEMU reads the image")
    expect("<html" in client(f"curl -fsS {ADMIN}/console/"), "the node serves its console")


def follow_doctor(debian: Debian, glimpse: str) -> None:
    report = debian.run(f"{glimpse} status; {glimpse} doctor")
    pages = re.findall(r"docs/[\w/-]+\.md", report)
    expect(pages, f"the doctor refers to the manual, because a new node has no backup: {report}")
    manual = report.partition("The manual is in ")[2]
    expect(manual, f"the doctor says where the manual is: {report}")
    for page in pages:
        debian.run(f"test -s {manual}/{page}")


def the_tour_works_with_the_deb(packages: Packages) -> None:
    with boot(packages, "deb-tour") as debian:
        shutil.copy(packages.find("*.deb"), debian.root / "srv")
        install, start, _ = INSTALL.block("Install a package").text.splitlines()
        debian.run(f"{install} -y; {start}")
        follow_tour(packages, debian)
        follow_doctor(debian, "glimpse")


def the_tour_works_with_the_tarball_without_root(packages: Packages) -> None:
    with boot(packages, "tarball-tour") as debian:
        shutil.copy(packages.find(TARBALL), debian.root / "srv")
        commands = shlex.quote(INSTALL.block("Run the tarball").text)
        debian.run(f"useradd user; chown user .; systemd-run --uid=user --same-dir sh -ec {commands}")
        follow_tour(packages, debian)
        follow_doctor(debian, "runuser -u user -- glimpse-*/usr/bin/glimpse")
