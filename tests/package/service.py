"""Installs, uses, upgrades and removes the deb as the manual describes, on a clean Debian with its own systemd."""

import json
import shutil
import subprocess
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from common import Packages, overlay, run
from machine import PATH, TIMEOUT, expect, until
from markdown import read_page
from rig.waiting import Failure

INSTALL = read_page("docs/install.md")
UPGRADE = read_page("docs/upgrade.md")
CONFIG = "/etc/glimpse/glimpse.toml"
EDGE = "http://127.0.0.1:9392"
TLS_CONFIG = """
node.data_dir = "/var/lib/glimpse/glimpse-data"
auth.allow_insecure = true
api.listen = "0.0.0.0:9292"
api.tls.cert = "/etc/glimpse/api.pem"
api.tls.key = "/etc/glimpse/api.key"
"""
EDGE_CONFIG = """
node.data_dir = "/var/lib/glimpse-edge/glimpse-data"
api.listen = "127.0.0.1:9392"
admin.listen = "127.0.0.1:9395"
edge.upstream = "http://127.0.0.1:9292"
"""
NOVA_CONFIG = """
[edge.nova]
instances_path = "/var/lib/nova/instances"
credentials = "/etc/clouds.yaml"
cloud = "host"
"""
# An operator's drop-in, which runs the plain edge as Nova's user.
DROP_IN = "[Service]\nUser=nova\nGroup=nova\nUMask=0022\nRemoveIPC=no\nReadWritePaths=/var/lib/nova/instances\n"
CLOUDS = json.dumps({"clouds": {"host": {"auth_type": "none", "auth": {"endpoint": "http://127.0.0.1:9292"}}}})
READ_CACHE = "cmp /var/lib/nova/instances/_base/*[0-9a-f] disk.raw"
CONVERSION = '[import]\nplugins = ["image_conversion"]\n'


class Debian:
    def __init__(self, root: Path, init: int) -> None:
        self.root, self.init = root, init

    def run(self, script: str, code: int = 0) -> str:
        environment = ["env", "-i", f"PATH={PATH}", "HOME=/root", "DEBIAN_FRONTEND=noninteractive"]
        shell = ["bash", "-euo", "pipefail", "-c", f"cd /srv\n{script}"]
        return run("nsenter", "--all", f"--target={self.init}", *environment, *shell, code=code).strip()

    def show(self, unit: str, name: str) -> str:
        return self.run(f"systemctl show --value --property={name} {unit}")

    def expect_image(self, name: str, file: str, options: str = "") -> None:
        self.run(f"glimpse image download {name} - {options} | cmp - {file}")


@contextmanager
def own_cgroups() -> Iterator[list[Path]]:
    """Creates a cgroup in each hierarchy that systemd uses, so that the guest's systemd manages nothing else."""
    top = Path("/sys/fs/cgroup")
    hierarchies = [path for path in (top, top / "systemd", top / "unified") if (path / "cgroup.procs").exists()]
    name = f"glimpse-package-{uuid.uuid4().hex}"
    groups = [hierarchy / name for hierarchy in hierarchies]
    for group in groups:
        group.mkdir()
    try:
        yield groups
    finally:
        subprocess.run(["find", *groups, "-depth", "-type", "d", "-delete"])


@contextmanager
def boot(packages: Packages, name: str) -> Iterator[Debian]:
    root = overlay(packages.cache / "debian", packages.directory / name)
    console = packages.directory / f"{name}.log"
    with own_cgroups() as groups, console.open("w") as log:
        enter = "".join(f"echo 0 > {group}/cgroup.procs; " for group in groups)
        options = "--boot --private-network --register=no --keep-unit --link-journal=no --console=pipe --bind=/dev/fuse"
        nspawn = subprocess.Popen(
            ["sh", "-ec", f'{enter} exec systemd-nspawn {options} --machine=debian --directory="$0"', root],
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
        )

        def find_init() -> int | None:
            if nspawn.poll() is not None:
                raise RuntimeError(f"systemd-nspawn has ended:\n{console.read_text()}")
            children = subprocess.run(["pgrep", "-x", "systemd", "-P", str(nspawn.pid)], capture_output=True).stdout
            return int(children) if children else None

        try:
            until("systemd starts", find_init)
            debian = Debian(root, find_init() or 0)
            until("Debian has booted", lambda: debian.show("multi-user.target", "ActiveState") == "active")
            try:
                yield debian
            except (Failure, subprocess.TimeoutExpired):
                print(debian.run("journalctl --no-pager --lines=40 --output=cat | cut -c-300"))
                raise
        finally:
            nspawn.terminate()
            nspawn.wait(TIMEOUT)


def install(debian: Debian, is_released: bool) -> None:
    commands = INSTALL.block("Install a package").text.splitlines()
    expect(len(commands) == 3 and not set("&;|") & set("".join(commands)), "the first image takes three commands")
    # The test's apt installs no recommended packages, so this also shows that the dependencies are enough.
    debian.run(f"{commands[0]} -y")
    state = debian.show("glimpse", "ActiveState"), debian.show("glimpse", "UnitFileState")
    expect(state == ("inactive", "disabled"), "a new node waits, so that it can still join a cluster")
    data = "/var/lib/glimpse/glimpse-data"
    # The last release only warns.
    report = debian.run(f"mkdir {data}; glimpse check --config {CONFIG}", code=0 if is_released else 2)
    debian.run(f"rmdir {data}")
    expect("cannot be written" in report, "check finds a data directory that belongs to root")
    debian.run("\n".join(commands[1:]))
    until("the node has reported its status", lambda: debian.show("glimpse", "StatusText") == "Serving")
    expect(debian.run(f"ps -o user= {debian.show('glimpse', 'MainPID')}") == "glimpse", "the node runs as its user")
    debian.expect_image("first", "disk.qcow2")
    debian.run("systemctl reload glimpse; systemd-analyze verify --man=no /lib/systemd/system/glimpse*.service")
    report_problems(debian)


def report_problems(debian: Debian) -> None:
    debian.run(f"echo invalid >> {CONFIG}; systemctl reload glimpse", code=1)
    debian.run(f"sed -i '$d' {CONFIG}; systemctl reload glimpse")
    warnings = debian.run("journalctl --unit=glimpse --priority=warning --output=cat")
    expect("without a password" in warnings and '"INFO"' not in warnings, "the journal knows each line's priority")
    expect(debian.run(f"glimpse check --config {CONFIG}").count("in use") == 0, "check knows the running node")
    expect("already in use" not in debian.run("journalctl --unit=glimpse --output=cat"), "a reload knows it too")


def convert(debian: Debian) -> None:
    debian.run(f"apt install -y qemu-utils; echo '{CONVERSION}' >> {CONFIG}; systemctl restart glimpse")
    debian.run("glimpse image create --name converted --disk-format qcow2")
    debian.run("glimpse image import converted --file disk.qcow2 --wait")
    expect(json.loads(debian.run("glimpse image show converted -o json"))["disk_format"] == "raw", "it is converted")
    debian.expect_image("converted", "disk.raw")


def start_edge_and_mount(debian: Debian) -> None:
    debian.run("systemctl start glimpse-edge", code=1)
    expect(debian.show("glimpse-edge", "ActiveState") == "failed", "an edge without an upstream is not restarted")
    config = debian.root / "etc/glimpse/edge.toml"
    config.write_text(EDGE_CONFIG)
    debian.run("systemctl enable --now glimpse-edge")
    debian.expect_image("first", "disk.qcow2", f"--endpoint {EDGE}")

    # The mount runs as root and starts first, so it must not create the edge's log file.
    config.write_text(EDGE_CONFIG + 'log.file = "/var/lib/nova/instances/edge.log"\n' + NOVA_CONFIG)
    (debian.root / "etc/clouds.yaml").write_text(CLOUDS)
    drop_in = debian.root / "etc/systemd/system/glimpse-edge.service.d/override.conf"
    drop_in.parent.mkdir()
    drop_in.write_text(DROP_IN)
    # nspawn covers the kernel's boot ID, except in the edge's private /proc. The edge and the mount must see the same.
    debian.run("""
        while mountpoint -q /proc/sys/kernel/random/boot_id; do umount /proc/sys/kernel/random/boot_id; done
        useradd --system --user-group nova
        install -d -o nova -g nova /var/lib/nova/instances
        chgrp nova /etc/glimpse/edge.toml
        systemctl daemon-reload
        systemctl enable --now glimpse-mount
        findmnt /var/lib/nova/instances/.glimpse/view
        systemctl restart glimpse-edge
        glimpse image upload disk.raw --name lazy --disk-format raw --visibility public
    """)
    until("Nova's image cache has the image, through the mount", lambda: debian.run(READ_CACHE) == "")


def upgrade(debian: Debian, deb: Path) -> None:
    debian.run("rm glimpse_*.deb")
    shutil.copy(deb, debian.root / "srv")
    before = {unit: debian.show(unit, "MainPID") for unit in ("glimpse", "glimpse-edge", "glimpse-mount")}
    configuration = debian.run("cat /etc/glimpse/*; stat --format='%U:%G %a' /etc/glimpse/*")
    debian.run(UPGRADE.block("Upgrade a package").text)
    version = debian.run("dpkg-query --show glimpse").split()[-1]
    expect(version == deb.name.split("_")[1], "the newer package is installed")
    for config in (CONFIG, "/etc/glimpse/edge.toml"):
        status = json.loads(debian.run(f"glimpse status --config {config} -o json"))
        expect(version.startswith(f"{status['version']}-"), f"the process of {config} runs the new version")
    debian.run("systemd-analyze verify --man=no /lib/systemd/system/glimpse-catalog.timer")
    # These commands find the packaged files, although the edge and the data are not where the defaults expect them.
    debian.run("glimpse edge status; runuser -u glimpse -- glimpse backup /var/lib/glimpse/found.snapshot")
    for unit, process in before.items():
        expect(debian.show(unit, "ActiveState") == "active", f"{unit} runs")
        expect(debian.show(unit, "MainPID") != process, f"{unit} is restarted")
    kept = debian.run("cat /etc/glimpse/*; stat --format='%U:%G %a' /etc/glimpse/*")
    expect(kept == configuration, "the edited configurations are kept")
    debian.expect_image("converted", "disk.raw")
    debian.expect_image("first", "disk.qcow2", f"--endpoint {EDGE}")
    debian.run("rm /var/lib/nova/instances/_base/*[0-9a-f]")
    until("the new edge offers the image through the new mount", lambda: debian.run(READ_CACHE) == "")


def configure_from_nova(debian: Debian) -> None:
    debian.run("""
        systemctl disable --now glimpse-edge glimpse-mount
        chgrp glimpse /etc/glimpse/edge.toml
        sed -i /^instances_path/d /etc/glimpse/edge.toml
        install -d -o nova -g nova /srv/nova/instances
        install -d -g nova -m 0750 /etc/nova
        printf '[DEFAULT]\\nstate_path = /srv/nova\\n' > /etc/nova/nova.conf
        systemctl enable --now glimpse-edge-nova
    """)
    read_cache = READ_CACHE.replace("/var/lib", "/srv")
    until("the edge and the mount find Nova's directory in nova.conf", lambda: debian.run(read_cache) == "")


def kill_mount(debian: Debian) -> None:
    """The open file and the view survive a kill, systemd's restart of the unit, and an operator's."""
    debian.run("""
        image=$(echo /srv/nova/instances/.glimpse/view/*)
        exec 3< "$image"
        device=$(stat --format=%d "$image")
        systemctl kill --kill-whom=main --signal=KILL glimpse-mount
        until [ "$(systemctl show --value -p NRestarts glimpse-mount)" = 1 ] && systemctl is-active glimpse-mount; do
            [ -e "$image" ]
            sleep 0.1
        done
        systemctl restart glimpse-mount
        [ "$(stat --format=%d "$image")" = "$device" ]
        dd iflag=direct bs=1M <&3 | cmp - disk.raw
    """)


def serve_with_tls(debian: Debian) -> None:
    """On the node itself, the client needs no address."""
    debian.run(f"""
        echo "127.0.0.1 $(uname -n)" >> /etc/hosts
        cd /etc/glimpse
        new="openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
        $new -subj /CN=ca -keyout /srv/ca.key -out /srv/ca.pem
        $new -subj /CN=node -keyout api.key -out api.pem -CA /srv/ca.pem -CAkey /srv/ca.key \\
            -addext basicConstraints=CA:FALSE -addext "subjectAltName=DNS:$(uname -n)"
        chown glimpse api.key
        echo '{TLS_CONFIG}' > {CONFIG}
        systemctl restart glimpse
    """)
    debian.expect_image("first", "disk.qcow2", "--cafile /srv/ca.pem")


def refuse_removal_of_novas_endpoint(debian: Debian) -> None:
    debian.run(f"printf '[glance]\\nendpoint_override = {EDGE}\\n' >> /etc/nova/nova.conf")
    refusal = debian.run("! apt remove -y glimpse 2>&1")
    expect("endpoint_override" in refusal, f"the refusal names the setting: {refusal}")
    debian.expect_image("first", "disk.qcow2", f"--endpoint {EDGE}")
    debian.run("sed -i /^endpoint_override/d /etc/nova/nova.conf")


def remove(debian: Debian) -> None:
    debian.run(f"apt remove -y glimpse; test ! -e /usr/bin/glimpse; grep -q image_conversion {CONFIG}")
    debian.run("pgrep -x glimpse", code=1)
    debian.run("apt purge -y glimpse; test ! -e /etc/glimpse")
    expect(not debian.run("find /etc/systemd -type l -name 'glimpse*'"), "no unit is left enabled")
    debian.run("apt install -y ./glimpse_*.deb; systemctl start glimpse")
    debian.expect_image("first", "disk.qcow2")
    debian.expect_image("converted", "disk.raw")


def install_and_use(debian: Debian, deb: Path, is_released: bool = False) -> None:
    files = debian.root / "srv"
    shutil.copy(deb, files)
    (files / "disk.raw").write_bytes(b"glimpse\n" * 2**18)
    run("qemu-img", "convert", "-f", "raw", "-O", "qcow2", "disk.raw", "disk.qcow2", cwd=files)
    install(debian, is_released)
    convert(debian)
    start_edge_and_mount(debian)


def the_deb_installs_serves_upgrades_and_keeps_its_data(packages: Packages) -> None:
    with boot(packages, "new-machine") as debian:
        install_and_use(debian, packages.find("*.deb"))
        # This runs the scripts of this package as the old one of an upgrade.
        packages.build("--format", "deb", "--revision", "2", output="newer")
        upgrade(debian, packages.find("*.deb", "newer"))
        configure_from_nova(debian)
        kill_mount(debian)
        refuse_removal_of_novas_endpoint(debian)
        remove(debian)
        serve_with_tls(debian)


def the_deb_upgrades_the_last_release(packages: Packages) -> None:
    with boot(packages, "upgraded-machine") as debian:
        install_and_use(debian, packages.find("*.deb", "release"), is_released=True)
        upgrade(debian, packages.find("*.deb"))
        report_problems(debian)
