"""Inspects the deb, the rpm and the tarball."""

from pathlib import Path

from common import TARBALL, Packages, overlay, run
from machine import expect

CONFIGURATION = ["/etc/glimpse/edge.toml", "/etc/glimpse/glimpse.toml"]
CONTENTS = [
    *CONFIGURATION,
    "/usr/bin/glimpse",
    "/lib/systemd/system/glimpse.service",
    "/lib/systemd/system/glimpse-edge.service",
    "/lib/systemd/system/glimpse-edge-nova.service",
    "/lib/systemd/system/glimpse-mount.service",
    "/lib/systemd/system/glimpse-catalog.service",
    "/lib/systemd/system/glimpse-catalog.timer",
    "/usr/share/glimpse/catalog/debian-13.toml",
    "/usr/share/man/man1/glimpse.1.gz",
    "/usr/share/man/man1/glimpse-mount.1.gz",
    "/usr/share/bash-completion/completions/glimpse",
    "/usr/share/fish/vendor_completions.d/glimpse.fish",
    "/_glimpse",
    "/usr/bin/glimpse-bench",
    "/usr/share/man/man1/glimpse-bench.1.gz",
    "/usr/share/man/man1/glimpse-bench-run.1.gz",
    "/usr/share/bash-completion/completions/glimpse-bench",
    "/usr/share/fish/vendor_completions.d/glimpse-bench.fish",
    "/_glimpse-bench",
    "/usr/share/glimpse/check-unit.sh",
    "/usr/share/glimpse/restart-mount.sh",
    "/usr/share/glimpse/configuration.md",
    "/usr/share/glimpse/glimpse.example.toml",
    "/usr/share/glimpse/prometheus/alerts.yml",
    "/usr/share/glimpse/grafana/cluster.json",
]


def expect_contents(package: Path, listing: str) -> None:
    for path in CONTENTS:
        expect(f"{path}\n" in listing, f"{package.name} contains {path}")


def the_deb_is_complete_and_passes_lintian(packages: Packages) -> None:
    deb = packages.find("*.deb")
    expect_contents(deb, run("dpkg-deb", "--contents", deb))
    expect(run("dpkg-deb", "--info", deb, "conffiles").split() == CONFIGURATION, "the configurations are conffiles")
    expect("libc6 (>= " in run("dpkg-deb", "--field", deb, "Depends"), "the deb names the glibc that it needs")
    print(run("lintian", "--allow-root", "--fail-on", "error", "--tag-display-limit", "2", deb), end="")


def the_rpm_is_complete_and_installs(packages: Packages) -> None:
    rpm = packages.find("*.rpm")
    database = ["rpm", "--dbpath", packages.directory / "rpmdb"]

    def query(*options: str) -> str:
        return run(*database, "--query", "--package", *options, rpm)

    expect_contents(rpm, query("--list"))
    files = query("--queryformat", "[%{FILENAMES} %{FILEFLAGS:fflags} %{FILEMODES:perms} %{FILEGROUPNAME}\n]")
    for path in CONFIGURATION:
        expect(f"{path} cn -rw-r----- glimpse\n" in files, f"{path} is private, and an upgrade keeps it")
    expect("libc.so.6(GLIBC_" in query("--requires"), "the rpm names the glibc that it needs")
    expect("try-restart glimpse.service" in query("--scripts"), "an upgrade restarts the node")

    # Debian's rpm database knows none of the dependencies, but the scripts can run there.
    root = overlay(packages.cache / "debian", packages.directory / "rpm")
    run("rpm", "--root", root, "--install", "--nodeps", rpm)
    owners = run("chroot", root, "stat", "--format=%U:%G", "/etc/glimpse/glimpse.toml", "/var/lib/glimpse")
    expect(owners.split() == ["root:glimpse", "glimpse:glimpse"], f"the user owns its files: {owners}")
    run("rpm", "--root", root, "--erase", "--nodeps", "glimpse")
    expect(not (root / "usr/bin/glimpse").exists(), "the binary is removed")
    expect((root / "var/lib/glimpse").exists(), "the data is kept")


def the_tarball_is_complete_and_its_binary_runs(packages: Packages) -> None:
    tarball, tree = packages.find(TARBALL), packages.directory / "tarball"
    tree.mkdir()
    expect_contents(tarball, run("tar", "-xvf", tarball, "--strip-components=1", "-C", tree))
    glimpse = tree / "usr/bin/glimpse"
    run(glimpse, "check", "--config", tree / "etc/glimpse/glimpse.toml")
    refusal = run(glimpse, "check", "--config", tree / "etc/glimpse/edge.toml", code=2)
    expect("edge.upstream" in refusal, "an edge needs its upstream to be set")

    harness = tree / "usr/bin/glimpse-bench"
    expect("standard" in run(harness, "scenarios"), "the load harness runs")
    expect("unrecognized subcommand" in run(harness, "node", "--help", code=2), "it has no benchmark suite")
