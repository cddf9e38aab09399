"""Runs every shell block of docs/openstack.md and docs/daily.md on a new node, with its own user and catalog entry.

The cloud has other addresses, no TLS and no systemd. The test therefore sets the first block's variables again, leaves
out `[api.tls]`, and restarts the node itself after a block that calls `systemctl restart glimpse`.
"""

import shutil
import signal
import subprocess
import tomllib
from pathlib import Path
from urllib.request import urlopen

import pytest
from api import AUTH_URL, NODE, Client, Server, guest_files
from machines import CONTROL, EVENTLET, SKIP, THREADING, Machine
from markdown import ROOT, read_page
from rig.nodes import to_toml
from settings import merge

CONNECT = read_page("docs/openstack.md")
DAILY = read_page("docs/daily.md")
CONFIG = Path("/etc/glimpse/glimpse.toml")
DATA = Path("/var/lib/glimpse")
NEW_NODE = Machine("control", {"manual": f"glimpse serve --config {CONFIG}"})
PREAMBLE = f"""
export OS_AUTH_URL={AUTH_URL} OS_USERNAME=admin OS_PASSWORD=secret OS_PROJECT_NAME=admin
export OS_USER_DOMAIN_ID=default OS_PROJECT_DOMAIN_ID=default
IMAGE_URL={NODE} REGION=RegionOne FLAVOR=tiny
systemctl() {{ [[ $* == 'restart glimpse' ]] && touch restart; }}
"""


class Operator:
    def __init__(self, folder):
        self.folder = folder
        self.settings = tomllib.loads((ROOT / "ops/package/config/glimpse.toml").read_text())
        self.settings["stores"] = [
            {"name": name, "type": "file", "path": str(DATA / name), "default": name == "local"}
            for name in ("local", "archive")
        ]
        self.pending = [block for page in (CONNECT, DAILY) for block in page.blocks if block.language == "sh"]

    def follow(self, page, heading):
        """Applies the settings and runs the commands under a heading. Returns what the last block printed."""
        output = ""
        for block in page.blocks:
            if block.heading != heading:
                continue
            if block.language == "toml":
                self.set_keys(block.text)
            else:
                output = self.run(block)
        return output

    def set_keys(self, text):
        merge(self.settings, tomllib.loads(text.replace("https://keystone.example.org:5000/v3", AUTH_URL)))
        self.settings["api"].pop("tls", None)
        CONFIG.write_text(to_toml(self.settings))

    def run(self, block):
        command = ["bash", "-euxo", "pipefail", "-c", PREAMBLE + block.text]
        done = subprocess.run(command, cwd=self.folder, input="", capture_output=True, text=True, timeout=600)
        assert done.returncode == 0, f"{block.place}:\n{done.stdout}{done.stderr}"
        self.pending.remove(block)
        if (self.folder / "restart").exists():
            (self.folder / "restart").unlink()
            NEW_NODE.stop("manual", signal.SIGTERM)
            NEW_NODE.start("manual")
            NEW_NODE.wait_for_port("manual", 9292)
        return done.stdout


def create_member(identity, name):
    fields = {"name": name, "domain_id": "default"}
    project = identity.post("/projects", json={"project": fields}).json()["project"]
    user = identity.post("/users", json={"user": fields | {"password": "secret"}}).json()["user"]
    (role,) = identity.get("/roles?name=member").json()["roles"]
    identity.put(f"/projects/{project['id']}/users/{user['id']}/roles/{role['id']}")
    return Client(name)


def delete_all(identity, collection, query=""):
    for found in identity.get(f"/{collection}{query}").json()[collection]:
        identity.delete(f"/{collection}/{found['id']}")


@pytest.fixture
def operator(admin):
    """Takes the cloud's own image service away, and puts it back afterwards."""
    for host in (THREADING, EVENTLET):
        host.configure(edge_nova=SKIP)
        host.stop("edge")
    admin.schedule_on(THREADING)
    identity = admin.identity
    (service,) = identity.get("/services?type=image").json()["services"]
    try:
        CONTROL.stop("node", signal.SIGTERM)
        identity.patch(f"/services/{service['id']}", json={"service": {"type": "set-aside"}})
        identity.post("/regions", json={"region": {"id": "RegionOne"}})
        CONTROL.run("groupadd --force --system glimpse")
        DATA.mkdir(exist_ok=True)
        with guest_files() as folder:
            CONTROL.run(f"qemu-img convert -f raw -O qcow2 {folder}/disk.raw {folder}/disk.qcow2")
            yield Operator(folder)
    finally:
        NEW_NODE.stop("manual")
        CONFIG.unlink(missing_ok=True)
        shutil.rmtree(DATA, ignore_errors=True)
        CONTROL.start("node")
        identity.patch(f"/services/{service['id']}", json={"service": {"type": "image"}})
        # A token of a project lists only that project's limits. Deleting a project deletes its limits.
        delete_all(identity, "projects", "?name=research")
        delete_all(identity, "registered_limits")
        delete_all(identity, "services", "?name=glance")
        for name in ("glance", "research"):
            delete_all(identity, "users", f"?name={name}")
        identity.delete("/regions/RegionOne", raise_exc=False)
        CONTROL.wait_for_port("node", 9292)


def test_the_guide_connects_a_cloud_and_manages_its_images(admin, operator):
    for heading in CONNECT.headings[: CONNECT.headings.index("Add a load balancer")]:
        operator.follow(CONNECT, heading)
    (server,) = admin.compute.get("/servers?name=first").json()["servers"]
    Server(admin, server["id"]).wait_for_boot(THREADING)

    member = create_member(admin.identity, "research")
    operator.follow(DAILY, "Upload and change an image")
    (image,) = admin.image.get("/images?name=debian-13").json()["images"]
    assert (image["status"], image["os_distro"], image["tags"]) == ("active", "debian", ["stable"])
    path = f"/images/{image['id']}"
    assert member.image.get(path, raise_exc=False).status_code == 404

    operator.follow(DAILY, "Share an image")
    assert member.image.get("/images?name=debian-13").json()["images"]
    operator.follow(DAILY, "Publish an image")
    assert admin.image.get(path).json()["visibility"] == "public"
    operator.follow(DAILY, "Move an image to another store")
    assert admin.image.get(path).json()["stores"] == "archive"
    assert "archive" in operator.follow(DAILY, "See what uses the space")

    operator.follow(DAILY, "Set a quota")
    assert member.image.get("/info/usage").json()["usage"]["image_size_total"]["limit"] == 500000

    with urlopen(operator.follow(DAILY, "Make a download link").strip(), timeout=60) as response:
        assert response.read() == (operator.folder / "disk.qcow2").read_bytes()

    operator.follow(DAILY, "Retire an image")
    assert admin.image.get(path, raise_exc=False).status_code == 404
    operator.follow(DAILY, "Keep distribution images current")
    assert tomllib.loads(CONFIG.with_name("catalog.toml").read_text())
    assert not operator.pending
