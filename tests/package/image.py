"""Starts the container image on its own, and as kolla does."""

import json
import os
import shutil
from pathlib import Path

from common import Packages, run
from container import USER, Container
from machine import expect
from markdown import read_page

KOLLA_FILES = "/var/lib/kolla/config_files"
KOLLA_EXAMPLE = read_page("docs/install.md").block("With kolla's start convention", language="json").text
ONCE, ALWAYS = ({"KOLLA_CONFIG_STRATEGY": strategy} for strategy in ("COPY_ONCE", "COPY_ALWAYS"))


def the_image_starts_without_kolla_and_converts(packages: Packages) -> None:
    data = packages.directory / "plain-data"
    data.mkdir()
    os.chown(data, USER, USER)
    with Container(packages, {"/var/lib/glimpse": data}, is_confined=True) as container:
        container.start({"GLIMPSE_IMPORT__PLUGINS": "image_conversion"})
        container.wait_until("glimpse status")
        expect(container.run("stat --format=%u /proc/1; cat /proc/1/comm") == f"{USER}\nglimpse", "it is not root")
        container.run("""
            test -s /etc/ssl/certs/ca-certificates.crt
            python3 -c 'import ctypes; ctypes.CDLL("librbd.so.1")'
            gpgv --version
            test "$(TZ=Asia/Kolkata date +%z)" = +0530
            yes | head -c 1M > disk.raw
            qemu-img convert -O qcow2 disk.raw disk.qcow2
            glimpse image create --name converted --disk-format qcow2
            glimpse image import converted --file disk.qcow2 --wait
            glimpse image download converted - | cmp - disk.raw
        """)
        expect(container.stop() == 0, "SIGTERM stops the node")


def write_kolla_files(directory: Path, name: str) -> None:
    """Writes the files so that only root can read them, as kolla-ansible does."""
    directory.mkdir(mode=0o770, exist_ok=True)
    (directory / "ceph").mkdir(exist_ok=True)
    (directory / "ceph/ceph.conf").write_text("[global]\n")
    (directory / "config.json").write_text(KOLLA_EXAMPLE)
    (directory / "glimpse.toml").write_text(f'node.name = "{name}"\n')


def the_image_follows_kollas_convention(packages: Packages) -> None:
    files, data = packages.directory / "kolla-files", packages.directory / "kolla-data"
    (data / "old").mkdir(parents=True)
    (data / "old/link").symlink_to("/etc/passwd")
    with Container(packages, {KOLLA_FILES: files, "/var/lib/glimpse": data}) as container:

        def serve(environment: dict[str, str]) -> str:
            container.start(environment)
            container.wait_until("glimpse status")
            expect(container.run("stat --format=%u /proc/1") == str(USER), "the node does not run as root")
            return str(json.loads(container.run("glimpse status -o json"))["name"])

        def expect_refusal(environment: dict[str, str], reason: str) -> None:
            container.start(environment)
            expect(container.wait() != 0 and reason in container.log.read_text(), f"the start fails: {reason}")

        write_kolla_files(files, "first")
        expect_refusal({}, "KOLLA_CONFIG_STRATEGY must be")
        container.start(ONCE | {"KOLLA_BOOTSTRAP": ""})
        expect(container.wait() == 0 and not (data / "glimpse-data").exists(), "a bootstrap exits without serving")

        write_kolla_files(files, "second")
        expect(serve(ONCE) == "first", "COPY_ONCE keeps the first copy")
        modes = container.run("stat --format='%U %a' /etc/glimpse/glimpse.toml /etc/ceph /etc/ceph/* old /etc/passwd")
        expect(modes.splitlines() == ["glimpse 600", "glimpse 700", "glimpse 600", "glimpse 755", "root 644"], modes)
        container.run("sudo -n kolla_set_configs --check", code=1)
        container.run("sudo -n true", code=1)
        expect(container.stop() == 0, "SIGTERM stops the node")

        shutil.rmtree(data / "glimpse-data")
        expect(serve(ALWAYS) == "second", "COPY_ALWAYS copies again")
        container.run("sudo -n kolla_set_configs --check")
        for old, new, reason in (
            ("glimpse serve", "glimpse check", "the command differs"),
            ('"0600"', '"0640"', "owner or mode"),
            ('"owner": "glimpse"', '"owner": "root"', "owner or mode"),
            ("config_files/ceph", "config_files/absent", "has no source"),
        ):
            (files / "config.json").write_text(KOLLA_EXAMPLE.replace(old, new))
            expect(reason in container.run("sudo -n kolla_set_configs --check", code=1), f"--check says: {reason}")
        container.stop()

        merge = {"source": f"{KOLLA_FILES}/c*h", "dest": "/etc/glimpse", "merge": True, "preserve_properties": True}
        optional = {"source": f"{KOLLA_FILES}/absent", "dest": "/etc/absent", "optional": True}
        permissions = {"path": "/etc/glimpse", "owner": "glimpse", "recurse": True, "exclude": [r"\.conf$"]}
        command = "stat --format=%U:%a /etc/glimpse/ceph.conf /etc/glimpse/edge.toml"
        config = {"command": command, "config_files": [merge, optional], "permissions": [permissions]}
        (files / "config.json").write_text(json.dumps(config))
        container.start(ALWAYS)
        expect(container.wait() == 0, "another command runs")
        expect(container.log.read_text().split() == ["root:644", "glimpse:644"], "the entries' options apply")

        (data / "linked").symlink_to("/etc")
        permissions = {"path": "/var/lib/glimpse/linked/passwd", "owner": "glimpse"}
        (files / "config.json").write_text(json.dumps({"command": "true", "permissions": [permissions]}))
        expect_refusal(ALWAYS, "Not a directory: 'linked'")
        os.chown(files / "config.json", USER, USER)
        expect_refusal(ALWAYS, "mount it read-only")
        os.chown(files / "config.json", 0, 0)

        write_kolla_files(files, "third")
        (files / "glimpse.toml").write_text("unknown = 1\n")
        expect_refusal(ALWAYS | {"KOLLA_BOOTSTRAP": ""}, "unknown")
        (files / "glimpse.toml").unlink()
        expect_refusal(ALWAYS, "glimpse.toml does not exist")
        (files / "config.json").write_text("{")
        expect_refusal(ALWAYS, "cannot apply")


def kolla_files_and_cas_last_as_long_as_their_entries(packages: Packages) -> None:
    files = packages.directory / "kolla-entries"
    (files / "cas").mkdir(parents=True)
    (files / "text").write_text("copied")
    key = ["-newkey", "ed25519", "-nodes", "-keyout", str(packages.directory / "ca.key")]
    run("openssl", "req", "-x509", "-subj", "/CN=kolla", *key, "-out", files / "cas/root.crt")
    certificate = (files / "cas/root.crt").read_text()
    with Container(packages, {KOLLA_FILES: files}) as container:

        def apply(**sections: list[dict[str, str]]) -> None:
            (files / "config.json").write_text(json.dumps({"command": "true", **sections}))
            container.start(ALWAYS)
            expect(container.wait() == 0, "the container starts")

        def is_trusted() -> bool:
            return certificate in (container.root / "etc/ssl/certs/ca-certificates.crt").read_text()

        policy = container.root / "etc/glimpse/policy.yaml"
        shipped = container.root / "etc/glimpse/edge.toml"
        original = shipped.read_text()
        properties = {"owner": "glimpse", "perm": "0600"}
        entries = [
            {"source": f"{KOLLA_FILES}/text", "dest": "/etc/glimpse/policy.yaml", **properties},
            {"source": f"{KOLLA_FILES}/text", "dest": "/etc/glimpse/edge.toml", **properties},
            {"source": f"{KOLLA_FILES}/cas", "dest": "/var/lib/kolla/share/ca-certificates", **properties},
        ]
        for _ in range(2):
            apply(config_files=entries)
            expect(policy.read_text() == shipped.read_text() == "copied" and is_trusted(), "the entries apply")
        apply()
        expect(not policy.exists() and not is_trusted(), "dropped files and CAs are removed")
        expect(shipped.read_text() == original, "the image's own file is restored")

        (files / "cas").rename(files / "ca-certificates")
        apply(directories=[{"path": "/srv/logs", **properties}], files=[{"path": "/srv/logs/api", **properties}])
        expect(is_trusted(), "CAs beside config.json need no entry")
        owners = [(container.root / path).stat().st_uid for path in ("srv/logs", "srv/logs/api")]
        expect(owners == [USER, USER], "directories and files are created")

        apply(config_files=[entries[0], {"source": entries[0]["dest"], "dest": "/srv/second", **properties}])
        expect((container.root / "srv/second").read_text() == "copied", "an entry copies what an earlier one made")
