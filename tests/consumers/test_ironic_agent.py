"""Ironic signs a temporary URL, and its agent downloads the image from an edge without a token."""

import filecmp
import json
import os
import subprocess
import sys
import time
from pathlib import Path

import pytest
from cloud import User, until
from ironic.common import context, image_service
from ironic.common.glance_service.image_service import GlanceImageService
from ironic.conf import CONF
from rig.ports import free_port
from rig.processes import Server

KEY = "the-key-of-ironic-and-the-edge"

EDGE = """
[node]
data_dir = "{work}/edge"
keep_free = "0B"
[api]
listen = "127.0.0.1:{api}"
[api.temp_urls]
key_files = ["{work}/temp-url.key"]
credentials = "{work}/edge-clouds.yaml"
cloud = "edge"
[admin]
listen = "127.0.0.1:{admin}"
[cache]
size = "256MiB"
memory = "64MiB"
keep_free = "0B"
[edge]
upstream = "{upstream}"
"""


@pytest.fixture(scope="module")
def edge(cloud):
    work = cloud.work
    ports = {name: free_port() for name in ("api", "admin")}
    (work / "temp-url.key").write_text(f"{KEY}\n")
    (work / "edge-clouds.yaml").write_text(json.dumps({"clouds": {"edge": {"auth": cloud.accounts["service"]}}}))
    (work / "edge.toml").write_text(EDGE.format(work=work, upstream=cloud.endpoint, **ports))
    command = [cloud.paths["node"], "serve", "--config", work / "edge.toml"]
    with Server(command, work / "edge.log", f"http://127.0.0.1:{ports['admin']}/ready").running():
        yield f"http://127.0.0.1:{ports['api']}"


@pytest.fixture(scope="module")
def conductor(cloud, edge):
    path = cloud.work / "ironic-temp-urls.conf"
    path.write_text(
        cloud.login_section("glance", "service")
        + f"swift_endpoint_url = {edge}\nswift_account = AUTH_glimpse\nswift_temp_url_key = {KEY}\n"
        + cloud.login_section("swift", "service")
        + f"endpoint_override = {edge}/v1/AUTH_glimpse\n"
    )
    CONF([], project="ironic", default_config_files=[str(path)], default_config_dirs=[])
    return GlanceImageService(context=context.get_admin_context())


@pytest.fixture(scope="module")
def image(cloud, alice):
    image = alice.upload("for the agent", visibility="shared")
    alice.share(image, User(cloud, "service"))
    return alice.show(image)


def run_agent(image, url, folder):
    info = {key: image[key] for key in ("id", "os_hash_algo", "os_hash_value")} | {"urls": [url]}
    command = [sys.executable, Path(__file__).with_name("agent_download.py"), json.dumps(info)]
    environment = os.environ | {"TMPDIR": str(folder)}
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=300)


def assert_refused(image, url, folder):
    agent = run_agent(image, url, folder)
    assert agent.returncode != 0 and "Received status code 401" in agent.stderr, agent.stderr
    assert not (folder / image["id"]).exists()


def test_the_agent_downloads_a_url_that_ironic_has_signed(cloud, edge, conductor, image, tmp_path):
    url = conductor.swift_temp_url(image)
    assert url.startswith(f"{edge}/v1/AUTH_glimpse/")
    image_service.HttpImageService().validate_href(url, secret=True)
    agent = run_agent(image, url, tmp_path)
    assert agent.returncode == 0, agent.stderr
    assert filecmp.cmp(tmp_path / image["id"], cloud.raw, shallow=False)


def test_an_altered_url_is_refused(conductor, image, admin, tmp_path):
    url = conductor.swift_temp_url(image)
    start, _, expires = url.rpartition("=")
    assert_refused(image, f"{start}={int(expires) + 1}", tmp_path)
    assert_refused(image, url.replace(image["id"], admin.upload("not signed", visibility="public")), tmp_path)


def test_an_expired_url_is_refused(conductor, image, tmp_path):
    CONF.set_override("swift_temp_url_duration", 1, "glance")
    url = conductor.swift_temp_url(image)
    CONF.clear_override("swift_temp_url_duration", "glance")
    until("the URL has expired", lambda: time.time() > int(url.rpartition("=")[2]))
    assert_refused(image, url, tmp_path)
