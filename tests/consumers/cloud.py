"""What the tests know of the running cloud, and plain API calls with which they prepare and check a program's work."""

import csv
import json
import subprocess
from functools import partial
from pathlib import Path

import requests
from keystoneauth1 import session
from keystoneauth1.identity import v3
from rig import waiting

until = partial(waiting.until, interval=0.05)


def run(*command, **options):
    """Runs a program, requires exit code 0, and returns its standard output."""
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=600, **options)
    assert done.returncode == 0, f"{command} ended with {done.returncode}:\n{done.stdout}{done.stderr}"
    return done.stdout


def login_section(section, account):
    """Returns a section of an oslo.config file with the credentials of an account."""
    lines = [f"{key} = {value}\n" for key, value in account.items()]
    return f"[{section}]\nauth_type = password\n{''.join(lines)}"


class Cloud:
    """The description that `deployment.start` has returned."""

    def __init__(self, path):
        described = json.loads(Path(path).read_text())
        self.work = Path(path).parent
        self.endpoint, self.web = described["endpoint"], described["web"]
        self.accounts, self.ceph, self.mysql = described["accounts"], described["ceph"], described.get("mysql")
        self.haproxy_stats = described["haproxy_stats"]
        self.paths = {name: Path(path) for name, path in described["paths"].items()}
        self.raw, self.qcow2 = self.work / "web/disk.raw", self.work / "web/disk.qcow2"

    def nodes_in_service(self):
        """Returns the names of the nodes to which HAProxy sends requests."""
        rows = csv.DictReader(requests.get(self.haproxy_stats, timeout=30).text.splitlines())
        return {row["svname"] for row in rows if row["svname"].startswith("node-") and row["status"].startswith("UP")}

    def rbd(self, *words):
        """Runs Ceph's `rbd` command."""
        return run("rbd", "--conf", self.ceph["conf"], "--id", self.ceph["user"], *words)

    def rbd_parent(self, disk):
        """Returns the pool, image and snapshot of which a disk is a copy-on-write clone."""
        parent = json.loads(self.rbd("info", "--format=json", f"{self.ceph['disks']}/{disk}"))["parent"]
        return parent["pool"], parent["image"], parent["snapshot"]

    def login_section(self, section, account):
        return login_section(section, self.accounts[account])


class User:
    """One account with a token of its project."""

    def __init__(self, cloud, name):
        self.cloud, self.account = cloud, cloud.accounts[name]
        self.session = session.Session(auth=v3.Password(**self.account), timeout=120)
        self.access = self.session.auth.get_access(self.session)
        self.project = self.access.project_id
        self.environment = {f"OS_{key.upper()}": value for key, value in self.account.items()}

    def call(self, method, path, status, **options):
        answer = self.session.request(self.cloud.endpoint + path, method, raise_exc=False, **options)
        assert answer.status_code == status, f"{method} {path}: {answer.status_code} {answer.text[:500]}"
        return answer

    def create(self, name, **fields):
        body = {"name": name, "disk_format": "raw", "container_format": "bare", **fields}
        return self.call("POST", "/v2/images", 201, json=body).json()["id"]

    def upload(self, name, store="ceph", **fields):
        """Creates an active image of the cloud's sample disk, and returns its id."""
        image = self.create(name, **fields)
        path = self.cloud.qcow2 if fields.get("disk_format") == "qcow2" else self.cloud.raw
        headers = {"Content-Type": "application/octet-stream", "X-Image-Meta-Store": store}
        self.call("PUT", f"/v2/images/{image}/file", 204, data=path.read_bytes(), headers=headers)
        return image

    def share(self, image, member):
        self.call("POST", f"/v2/images/{image}/members", 200, json={"member": member.project})
        member.call("PUT", f"/v2/images/{image}/members/{member.project}", 200, json={"status": "accepted"})

    def show(self, image):
        return self.call("GET", f"/v2/images/{image}", 200).json()

    def find(self, **filters):
        return self.call("GET", "/v2/images", 200, params=filters).json()["images"]

    def wait_until_active(self, image):
        until("the image is active", lambda: self.show(image)["status"] == "active")
        return self.show(image)

    def serves(self, image, path):
        """Returns whether the image's data equals the file."""
        return self.call("GET", f"/v2/images/{image}/file", 200).content == path.read_bytes()
