"""Starts Keystone and the clients once, and the other servers once for each metadata backend."""

import os
import subprocess
import sys
from pathlib import Path

import deployment
import pytest
from cloud import login_section, run
from servers import BACKENDS, BALANCER, NGINX, Site
from uploads import CLIENTS, Uploads


def pytest_addoption(parser):
    parser.addoption("--node", type=Path, required=True, help="the glimpse binary")
    parser.addoption("--keystone", type=Path, required=True, help="a Python that has keystone and waitress")


@pytest.fixture(scope="session")
def accounts(pytestconfig, tmp_path_factory):
    assert os.getpid() == 1, "these tests need namespaces of their own: use run.sh"
    run("ip", "link", "set", "lo", "up")
    python = pytestconfig.getoption("--keystone").absolute()
    with deployment.servers.keystone(python, tmp_path_factory.getbasetemp()) as keystone:
        yield deployment.add_users(keystone, BALANCER)


@pytest.fixture(scope="session")
def clients(accounts, tmp_path_factory):
    """Nova and Cinder, whose only setting is the service token that their installation guides require."""
    work = tmp_path_factory.getbasetemp()
    config = work / "clients.conf"
    config.write_text(f"{login_section('service_user', accounts['service'])}send_service_user_token = true\n")

    uploaders = []
    for client in CLIENTS:
        with (work / f"{client}.log").open("w") as log:
            command = [sys.executable, Path(__file__).with_name("uploader.py"), client, config]
            uploaders.append(subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log))
    for uploader in uploaders:
        assert uploader.stdout.readline() == b"ready\n", f"a client did not start: see the logs in {work}"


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
