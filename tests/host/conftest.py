"""Boots one host for each test module and policy, and checks its audit log after each test."""

import contextlib
import subprocess
import sys
from pathlib import Path

import pytest
from host import Host
from machine import HERE, TIMEOUT, Machine
from upstream import Link, Node

ROOT = HERE.parent.parent


def absolute(path):
    return Path(path).absolute()


def pytest_addoption(parser):
    parser.addoption("--binary", type=absolute, required=True, help="glimpse, with glimpse-harness next to it")
    parser.addoption("--qemu", type=absolute, required=True, help="the directory that tests/boot/prepare.sh has filled")
    parser.addoption("--disks", type=absolute, required=True, help="the directory in which the hosts' disks are kept")
    parser.addoption("--release", metavar="COMMIT", help="the last release, for test_upgrade.py")
    parser.addoption("--release-binary", type=absolute, help="that release's binary")
    parser.addoption("--deb", type=absolute, help="install this package instead of packing --binary")


def build_deb(source, binary, harness, output):
    options = ["--fast", "--format", "deb", "--binary", binary, "--harness", harness, "--output", output]
    subprocess.run([sys.executable, "-B", source / "ops/package/build.py", *options], check=True)
    (deb,) = output.glob("*.deb")
    return deb


@pytest.fixture(scope="session")
def options(pytestconfig):
    return pytestconfig.option


@pytest.fixture(scope="session")
def deb(options, tmp_path_factory):
    harness = options.binary.with_name("glimpse-harness")
    return options.deb or build_deb(ROOT, options.binary, harness, tmp_path_factory.mktemp("deb"))


@pytest.fixture(scope="session")
def released_deb(options, tmp_path_factory):
    """The last release's deb, with its own scripts and units. Only its load harness is that of this build."""
    assert options.release and options.release_binary, "this test needs --release and --release-binary"
    source = tmp_path_factory.mktemp("release")
    subprocess.run(["git", "archive", "--output", source / "source.tar", options.release], cwd=ROOT, check=True)
    subprocess.run(["tar", "-xf", "source.tar"], cwd=source, check=True)
    return build_deb(source, options.release_binary, options.binary.with_name("glimpse-harness"), source / "output")


@pytest.fixture(scope="module", params=["apparmor", "selinux"])
def booted_host(request, options, tmp_path_factory):
    """A host without Glimpse, and its upstream. Their logs stay in pytest's temporary directory."""
    subprocess.run([HERE / "disks.sh", options.disks], check=True)
    directory = tmp_path_factory.mktemp(f"{request.module.__name__}-{request.param}")

    with Node(options.binary, directory).running(TIMEOUT) as node:
        link = Link(node.api_port)
        with contextlib.closing(Machine(request.param, options.disks, options.qemu, link.port, directory)) as machine:
            host = Host(request.param, machine, node, link)
            yield host
            (directory / "journal.log").write_text(host.run("journalctl --no-pager"))
            (directory / "audit.log").write_text(host.admin.read("/var/log/audit/audit.log"))


@pytest.fixture
def host(booted_host):
    yield booted_host
    booted_host.clean_up()
    denials = booted_host.audit.take_denials()
    assert not denials, "\n".join(denials)
