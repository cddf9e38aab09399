"""Runs a real Keystone with `tests/keystone/serve_keystone.py`, and fills it through its API."""

import json
import os
import shutil
import subprocess
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.request import Request

from .ports import free_port
from .processes import TESTS, Server
from .web import HTTP

SCRIPT = TESTS / "keystone/serve_keystone.py"
# The script creates the users `admin` and `glance` with these passwords, and this region.
ADMIN_PASSWORD, SERVICE_PASSWORD = "adminpw", "a password"
REGION = "RegionOne"


def prepare(python: Path | str, folder: Path) -> None:
    """Replaces `folder` with a new database and new keys. `python` has keystone and waitress."""
    shutil.rmtree(folder, ignore_errors=True)
    subprocess.run([python, SCRIPT, "prepare", folder], check=True, capture_output=True)


@contextmanager
def serve(python: Path | str, folder: Path, seconds: float = 60, **variables: str) -> Iterator[str]:
    """Serves a prepared folder, or a copy of one, and yields the URL."""
    port = free_port()
    url, environment = f"http://127.0.0.1:{port}/v3", os.environ | {"PYTHONWARNINGS": "ignore"} | variables
    # The script ends when its input closes, which also happens if this process is killed.
    command = [python, SCRIPT, "serve", folder, str(port)]
    with Server(command, folder / "output.log", url, env=environment, stdin=subprocess.PIPE).running(seconds):
        yield url


@contextmanager
def fresh_keystone(python: Path | str, work: Path | str) -> Iterator[str]:
    folder = Path(work, "keystone")
    prepare(python, folder)
    with serve(python, folder) as url:
        yield url


class Identity:
    """The administrator's client."""

    def __init__(self, url: str, timeout: float = 30) -> None:
        self.url, self.timeout, self.token = url, timeout, ""
        self.token = self.log_in("admin", ADMIN_PASSWORD)

    def send(self, method: str, url: str, body: object = None) -> Any:
        headers = {"Content-Type": "application/json"} | ({"X-Auth-Token": self.token} if self.token else {})
        data = None if body is None else json.dumps(body).encode()
        return HTTP.open(Request(url, data, headers, method=method), timeout=self.timeout)

    def call(self, method: str, path: str, body: object = None, base: str = "") -> Any:
        """Returns the JSON of the response. `base` is the URL of another service that accepts the token."""
        with self.send(method, (base or self.url) + path, body) as response:
            return json.loads(response.read() or "{}")

    def log_in(self, name: str, password: str) -> str:
        """Returns a token for the project that has the user's name."""
        named = {"name": name, "domain": {"id": "default"}}
        identity = {"methods": ["password"], "password": {"user": named | {"password": password}}}
        login = {"auth": {"identity": identity, "scope": {"project": named}}}
        with self.send("POST", f"{self.url}/auth/tokens", login) as response:
            return str(response.headers["X-Subject-Token"])

    def create(self, kind: str, **fields: str) -> str:
        return str(self.call("POST", f"/{kind}s", {kind: fields})[kind]["id"])

    def named(self, kind: str, name: str, **fields: str) -> str:
        """Returns the ID of a service, role, project or user, which is created if it does not exist."""
        found = self.call("GET", f"/{kind}s?name={name}")[f"{kind}s"]
        return str(found[0]["id"]) if found else self.create(kind, name=name, **fields)

    def add_user(self, name: str, password: str, project: str, roles: Iterable[str]) -> str:
        """Gives the user these roles in the project, and returns the project's ID."""
        project_id = self.named("project", project, domain_id="default")
        user = self.named("user", name, domain_id="default", password=password)
        for role in roles:
            self.call("PUT", f"/projects/{project_id}/users/{user}/roles/{self.named('role', role)}")
        return project_id

    def set_endpoints(
        self, name: str, kind: str, url: str, interfaces: Iterable[str] = ("public", "internal", "admin")
    ) -> None:
        service = self.named("service", name, type=kind)
        existing = self.call("GET", f"/endpoints?service_id={service}")["endpoints"]
        ids = {endpoint["interface"]: endpoint["id"] for endpoint in existing}
        for interface in interfaces:
            if interface in ids:
                self.call("PATCH", f"/endpoints/{ids[interface]}", {"endpoint": {"url": url}})
            else:
                self.create("endpoint", service_id=service, interface=interface, url=url, region_id=REGION)

    def register_image_service(self, url: str) -> None:
        """Gives the user `glance` its roles, and puts Keystone and the image service into the catalog."""
        for name in ("admin", "manager", "member", "reader", "service"):
            self.named("role", name)
        self.add_user("glance", SERVICE_PASSWORD, "service", ("admin", "service"))
        # Registered limits are read with a token of the system.
        self.call("PUT", f"/system/users/{self.named('user', 'glance')}/roles/{self.named('role', 'reader')}")
        self.set_endpoints("keystone", "identity", self.url)
        self.set_endpoints("glance", "image", url)
