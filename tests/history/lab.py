"""The servers that all histories share. Each starts when a history first needs it."""

import http.server
import json
import os
import shlex
import shutil
import subprocess
import threading
import time
import urllib.request
from collections.abc import Callable
from contextlib import ExitStack
from functools import cached_property
from pathlib import Path
from typing import Any

from servers import free_port

TESTS = Path(__file__).resolve().parent.parent
PASSWORD = "secret"
# Each user has a project of the same name.
ROLES = {"alpha": "member", "beta": "member", "operator": "admin", "services": "admin service"}


def wait_until(condition: Callable[[], object], what: str, seconds: float = 60) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {seconds} s for {what}")
        time.sleep(0.03)


def responds(url: str) -> bool:
    try:
        with urllib.request.urlopen(url, timeout=30):
            return True
    except OSError:
        return False


def start_until_exit(stack: ExitStack, command: list[Any], **options: Any) -> subprocess.Popen[str]:
    """Starts a program that stops when its standard input closes, which also happens if this process is killed."""
    return stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, text=True, **options))


class Keystone:
    """A real Keystone with the users of `ROLES`, and with Swift in its catalog."""

    def __init__(self, stack: ExitStack, python: Path, folder: Path, swift_url: str) -> None:
        script = TESTS / "keystone/serve_keystone.py"
        template = folder.with_name("keystone-empty")
        if not (template / "prepared").exists():
            shutil.rmtree(template, ignore_errors=True)
            subprocess.run([python, script, "prepare", template], check=True, capture_output=True)
            (template / "prepared").touch()
        shutil.rmtree(folder, ignore_errors=True)
        shutil.copytree(template, folder)

        port = free_port()
        self.url = f"http://127.0.0.1:{port}/v3"
        log = stack.enter_context((folder / "output.log").open("w"))
        environment = os.environ | {"TOKEN_SECONDS": "86400"}
        start_until_exit(stack, [python, script, "serve", folder, str(port)], env=environment, stderr=log)
        wait_until(lambda: responds(self.url), "Keystone", 180)

        self.admin = self.log_in("admin", "adminpw")
        self.projects = {name: self.add_user(name, roles.split()) for name, roles in ROLES.items()}
        self.swift_url = f"{swift_url}/v1/KEY_{self.projects['services']}"
        for kind, url in (("identity", self.url), ("object-store", self.swift_url)):
            service = self.create("service", type=kind, name=kind)
            for interface in ("public", "internal"):
                self.create("endpoint", service_id=service, interface=interface, url=url, region_id="RegionOne")
        self.tokens = {name: self.log_in(name, PASSWORD) for name in ROLES}

    def call(self, method: str, path: str, body: object = None, token: str = "") -> Any:
        headers = {"Content-Type": "application/json", "X-Auth-Token": token}
        payload = json.dumps(body).encode() if body else None
        return urllib.request.urlopen(urllib.request.Request(self.url + path, payload, headers, method=method))

    def log_in(self, name: str, password: str) -> str:
        named = {"name": name, "domain": {"id": "default"}}
        identity = {"methods": ["password"], "password": {"user": named | {"password": password}}}
        with self.call("POST", "/auth/tokens", {"auth": {"identity": identity, "scope": {"project": named}}}) as reply:
            return str(reply.headers["X-Subject-Token"])

    def create(self, kind: str, **fields: str) -> str:
        with self.call("POST", f"/{kind}s", {kind: fields}, self.admin) as reply:
            return str(json.load(reply)[kind]["id"])

    def add_user(self, name: str, roles: list[str]) -> str:
        """Returns the ID of the user's project."""
        project = self.create("project", name=name, domain_id="default")
        user = self.create("user", name=name, password=PASSWORD, domain_id="default")
        for role in roles:
            with self.call("GET", f"/roles?name={role}", token=self.admin) as reply:
                role_id = json.load(reply)["roles"][0]["id"]
            self.call("PUT", f"/projects/{project}/users/{user}/roles/{role_id}", token=self.admin).close()
        return project


class Web(http.server.ThreadingHTTPServer):
    """Serves `files`. A path that begins with `/stalled` gets half of its data, and then nothing."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), WebHandler)
        self.files: dict[str, bytes] = {}
        self.stalled: set[str] = set()
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def publish(self, path: str, data: bytes) -> str:
        self.files[path] = data
        return f"http://127.0.0.1:{self.server_port}{path}"


class WebHandler(http.server.BaseHTTPRequestHandler):
    server: Web

    def log_message(self, format: str, *args: Any) -> None:
        pass

    def do_HEAD(self) -> None:
        self.send_response(200 if self.path in self.server.files else 404)
        self.send_header("Content-Length", str(len(self.server.files.get(self.path, b""))))
        self.end_headers()

    def do_GET(self) -> None:
        data = self.server.files.get(self.path, b"")
        try:
            self.do_HEAD()
            if self.path.startswith("/stalled"):
                self.wfile.write(data[: len(data) // 2])
                self.server.stalled.add(self.path)
                self.rfile.read()
            else:
                self.wfile.write(data)
        except ConnectionError:
            pass  # A client that wants only a range hangs up early.


class Lab:
    def __init__(self, stack: ExitStack, tools: Path, work: Path, first_port: int, keep_servers: bool) -> None:
        self.stack, self.tools, self.work, self.keep_servers = stack, tools, work, keep_servers
        self.ports = {"CEPH_PORT": first_port, "SWIFT_PORT": first_port + 100, "MARIADB_PORT": first_port + 200}
        self.web = Web()

    def start_script(self, name: str, keep: bool, **settings: str) -> dict[str, str]:
        """Starts a server of `tests/servers`, and returns the variables that describe it."""
        script = TESTS / f"servers/{name}.sh"
        ports = {key: str(port) for key, port in self.ports.items()}
        environment = os.environ | ports | settings | {"SERVERS_DIR": str(self.work / "servers")}
        if keep:
            subprocess.run([script, "up"], env=environment, check=True)
            exports = subprocess.check_output([script, "env"], env=environment, text=True)
        else:
            process = start_until_exit(self.stack, [script, "serve"], env=environment, stdout=subprocess.PIPE)
            assert process.stdout
            exports = process.stdout.read()
        if not exports:
            raise SystemExit(f"{script} could not start its server")
        return dict(word.split("=", 1) for word in shlex.split(exports) if word != "export")

    @cached_property
    def keystone(self) -> Keystone:
        swift_url = f"http://127.0.0.1:{self.ports['SWIFT_PORT']}"
        return Keystone(self.stack, self.tools / "venv-keystone/bin/python", self.work / "keystone", swift_url)

    @cached_property
    def ceph(self) -> dict[str, str]:
        variables = self.start_script("ceph", self.keep_servers, CEPH_MGR="0")
        # Each upload makes a snapshot, which would wait up to a second for the monitor's next proposal.
        setting = ["config", "set", "mon", "paxos_propose_interval", "0.01"]
        subprocess.run(["ceph", "--conf", variables["CEPH_ADMIN_CONF"], *setting], check=True)
        return variables

    @cached_property
    def swift_url(self) -> str:
        # Swift is never kept, because it depends on this run's Keystone.
        login = {"SWIFT_KEYSTONE_USER": "services", "SWIFT_KEYSTONE_PROJECT": "services"}
        self.start_script(
            "swift", False, SWIFT_KEYSTONE_URL=self.keystone.url, SWIFT_KEYSTONE_PASSWORD=PASSWORD, **login
        )
        return self.keystone.swift_url

    @cached_property
    def mariadb_port(self) -> int:
        return int(self.start_script("mariadb", self.keep_servers)["MARIADB_PORTS"])
