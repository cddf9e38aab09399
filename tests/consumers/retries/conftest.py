"""Starts Keystone and the clients once, and the other servers once for each metadata backend."""

import os
import random
import subprocess
import sys
from pathlib import Path

import deployment
import pytest
from cloud import login_section, run
from downloads import DOWNLOADERS
from rig.keystone import fresh_keystone
from servers import BACKENDS, BALANCER, NGINX, Site
from uploads import CLIENTS, Uploads


def pytest_addoption(parser):
    parser.addoption("--node", type=Path, required=True, help="the glimpse binary")
    parser.addoption("--keystone", type=Path, required=True, help="a Python that has keystone and waitress")
    parser.addoption("--old-clients", type=Path, required=True, help="a Python that has Nova and Cinder of 2025.2")
    parser.addoption("--seed", type=int, default=random.randrange(1 << 32), help="repeats the downloads of a run")
    parser.addoption("--before", type=Path, help="the binary of the last release")
    parser.addoption("--faketime", type=Path, help="libfaketime, which the tests with --before need")


def pytest_report_header(config):
    return f"to repeat this run: --seed={config.getoption('--seed')}"


@pytest.fixture(scope="session")
def accounts(pytestconfig, tmp_path_factory):
    assert os.getpid() == 1, "these tests need namespaces of their own: use run.sh"
    run("ip", "link", "set", "lo", "up")
    python = pytestconfig.getoption("--keystone").absolute()
    with fresh_keystone(python, tmp_path_factory.getbasetemp()) as keystone:
        yield deployment.add_users(keystone, BALANCER)


@pytest.fixture(scope="session")
def client_config(accounts, tmp_path_factory):
    """Apart from a path, the clients' only setting is the service token that their installation guides require."""
    work = tmp_path_factory.getbasetemp()
    config = work / "clients.conf"
    login = login_section("service_user", accounts["service"])
    config.write_text(f"[DEFAULT]\nimage_conversion_dir = {work}\n{login}send_service_user_token = true\n")
    return config


def start_clients(work, commands):
    """Starts the programs, which are given by the names of their logs, and waits until they accept jobs."""
    processes = []
    for name, command in commands.items():
        with (work / f"{name}.log").open("w") as log:
            processes.append(subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log))
    for process in processes:
        assert process.stdout.readline() == b"ready\n", f"a client did not start: see the logs in {work}"


@pytest.fixture(scope="session")
def clients(client_config):
    script = Path(__file__).with_name("uploader.py")
    start_clients(client_config.parent, {name: [sys.executable, script, name, client_config] for name in CLIENTS})


@pytest.fixture(scope="session")
def downloaders(pytestconfig, client_config):
    pythons = {"newest": sys.executable, "2025.2": pytestconfig.getoption("--old-clients").absolute()}
    commands = {}
    for name in DOWNLOADERS:
        client, release = name.split("-")
        commands[name] = [pythons[release], Path(__file__).with_name("downloader.py"), client, name, client_config]
    start_clients(client_config.parent, commands)


@pytest.fixture(scope="session", params=BACKENDS)
def backend(request, accounts, tmp_path_factory):
    work = tmp_path_factory.mktemp(request.param, numbered=False)
    site = Site(work, request.config.getoption("--node").absolute(), accounts, request.param)
    if site.database:
        site.create_tables()
    yield site
    site.stop()


@pytest.fixture
def site(backend):
    """The servers, all running and without images, whatever the last test left."""
    backend.start()
    for image in backend.user.find(limit=1000):
        backend.user.call("DELETE", f"/v2/images/{image['id']}", 204)
    return backend


@pytest.fixture
def start_uploads(site, clients):
    started = []

    def start(disk=site.disk, endpoint=BALANCER, token=site.user.access.auth_token):
        started.append(Uploads(site, disk, endpoint, token, is_buffered=endpoint == NGINX))
        return started[-1]

    yield start
    # After a failure, this ends the uploads that still wait.
    for uploads in started:
        for upload in uploads.all:
            upload.uploader.close()
