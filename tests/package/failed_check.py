"""Upgrades the deb and the rpm under running units whose configuration the new version rejects."""

import json
import shutil
from pathlib import Path

from common import Packages, run
from machine import expect
from service import CONFIG, EDGE_CONFIG, Debian, boot

UNITS = ("glimpse", "glimpse-edge", "glimpse-edge-nova")
UPLOAD = "seq 100000 > disk.raw; glimpse image upload disk.raw --name first --disk-format raw --visibility public"
# Each drop-in is valid only once the command beside it has run, and the report names the key.
MISTAKES = {
    # The unit has another file, by a path that is relative to its directory.
    "glimpse": (
        "ExecStart=\nExecStart=/usr/bin/glimpse \\\n  serve --config 'other file.toml'",
        "cache.unknown",
        "sed -i /unknown/d '/var/lib/glimpse/other file.toml'",
    ),
    # The operator corrects the drop-in, and forgets to reload systemd.
    "glimpse-edge": (
        "EnvironmentFile=/etc/edge.env",
        "edge.max_images",
        "sed -i /edge.env/d /etc/systemd/system/glimpse-edge.service.d/override.conf",
    ),
    # Root and the user glimpse can read this file, but the unit's user cannot.
    "glimpse-edge-nova": (
        "Environment=GLIMPSE_AUTH__POLICY_FILE=/etc/policy.yaml",
        "auth.policy_file",
        "chown nova /etc/policy.yaml",
    ),
}
# Release 0.3.0 reads the third line as a part of the second, although it is not indented further.
PROTECTIONS = "[.*]\n  create = admin,\n  member\n  read = @\n  update = @\n  delete = @\n"


def add_drop_in(debian: Debian, unit: str, settings: str) -> None:
    file = debian.root / f"etc/systemd/system/{unit}.service.d/override.conf"
    file.parent.mkdir()
    file.write_text(f"[Service]\n{settings}\n")
    debian.run("systemctl daemon-reload")


def main_pids(debian: Debian) -> dict[str, str]:
    return {unit: debian.show(unit, "MainPID") for unit in UNITS}


def finish_command(output: str) -> str:
    (command,) = (line for line in output.splitlines() if "check-unit.sh" in line)
    return command


def expect_only_passing_units_restart(debian: Debian, install: str, failing: str) -> None:
    settings, key, remedy = MISTAKES[failing]
    add_drop_in(debian, failing, settings)
    before = main_pids(debian)
    debian.run("rm -f /run/glimpse/kept; touch /run/glimpse/kept")

    output = debian.run(f"{install} 2>&1")
    expect(f"{failing}.service is not restarted" in output and key in output, f"the package names {key}: {output}")
    for unit, process in main_pids(debian).items():
        if unit == failing or before[unit] == "0":
            expect(process == before[unit], f"{unit} is left as it was")
        else:
            expect(process not in (before[unit], "0"), f"{unit} is restarted")
    if failing != "glimpse":
        expect(debian.run("ls /run/glimpse") == "kept", "the check leaves the directory of the edge's sockets alone")
    for port in (9292, 9392):
        debian.expect_image("first", "disk.raw", f"--endpoint http://127.0.0.1:{port}")

    debian.run(finish_command(output), code=1)
    expect(debian.show(failing, "MainPID") == before[failing], "the printed command checks again before it restarts")
    debian.run(f"{remedy}\n{finish_command(output)}")
    expect(debian.show(failing, "MainPID") not in (before[failing], "0"), "the printed command finishes the upgrade")
    left = debian.run("find /run /run/systemd/system -maxdepth 2 -name '*check*glimpse*' -o -name failed-check.conf")
    expect(not left, f"the check leaves no file: {left}")
    expect("check-" not in debian.run("systemctl list-units --failed"), "the check leaves no failed unit")


def check_each_unit(debian: Debian, installs: list[str]) -> None:
    """`installs` has one command for each unit. Each replaces the installed package."""
    (debian.root / "etc/glimpse/edge.toml").write_text(EDGE_CONFIG)
    debian.run(f"""
        useradd --system --user-group nova
        (cat {CONFIG}; printf '[cache]\\nunknown = 1\\n') > '/var/lib/glimpse/other file.toml'
        echo GLIMPSE_EDGE__MAX_IMAGES=0 > /etc/edge.env
        echo {{}} | install -o glimpse -m 0600 /dev/stdin /etc/policy.yaml
        systemctl start glimpse glimpse-edge
        {UPLOAD}
    """)
    for unit, install in zip(UNITS, installs, strict=True):
        if unit == "glimpse-edge-nova":
            # This edge has no instances directory, and so needs no mount.
            debian.run("systemctl mask glimpse-mount; systemctl start glimpse-edge-nova")
        expect_only_passing_units_restart(debian, install, unit)


def copy_in(debian: Debian, package: Path) -> str:
    shutil.copy(package, debian.root / "srv")
    return f"./{package.name}"


def the_deb_restarts_only_units_that_pass_the_check(packages: Packages) -> None:
    with boot(packages, "checked-deb") as debian:
        install = f"apt install -y --reinstall {copy_in(debian, packages.find('*.deb'))}"
        debian.run(install)
        check_each_unit(debian, [install] * len(UNITS))


def the_rpm_restarts_only_units_that_pass_the_check(packages: Packages) -> None:
    packages.build("--format", "rpm", "--revision", "2", output="newer-rpm")
    with boot(packages, "checked-rpm") as debian:
        first, second = (copy_in(debian, packages.find("*.rpm", output)) for output in ("packages", "newer-rpm"))
        # Debian's rpm database knows none of the dependencies.
        debian.run(f"apt install -y rpm ca-certificates procps; rpm --install --nodeps {first}")
        steps = (f"--upgrade {second}", f"--reinstall {second}", f"--upgrade --oldpackage {first}")
        check_each_unit(debian, [f"rpm --nodeps {step}" for step in steps])


def the_last_release_keeps_running_with_a_setting_that_is_now_invalid(packages: Packages) -> None:
    def running_version() -> str:
        return str(json.loads(debian.run("glimpse status -o json"))["version"])

    with boot(packages, "checked-release") as debian:
        debian.run(f"apt install -y {copy_in(debian, packages.find('*.deb', 'release'))}")
        (debian.root / "etc/protections").write_text(PROTECTIONS)
        add_drop_in(debian, "glimpse", "Environment=GLIMPSE_AUTH__PROPERTY_PROTECTION_FILE=/etc/protections")
        debian.run(f"systemctl start glimpse; {UPLOAD}")
        before = running_version(), main_pids(debian)

        output = debian.run(f"apt install -y {copy_in(debian, packages.find('*.deb'))} 2>&1")
        expect("/etc/protections:3" in output and "indent" in output, f"the package names the remedy: {output}")
        expect((running_version(), main_pids(debian)) == before, "the old process keeps running")
        debian.expect_image("first", "disk.raw")

        debian.run(f"sed -i 's/member/  member/' /etc/protections\n{finish_command(output)}")
        expect(running_version() == run(packages.binary, "-V").split()[-1], "the new version runs")
        debian.expect_image("first", "disk.raw")
