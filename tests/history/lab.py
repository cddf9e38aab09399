"""The servers that all histories share. Each starts when a history first needs it."""

import os
import shutil
import subprocess
from contextlib import ExitStack
from functools import cached_property, partial
from pathlib import Path

from rig import keystone, waiting
from rig.processes import TESTS, parse_exports, serve_script
from rig.web import QuietHandler, WebServer

PASSWORD = "secret"
# Each user has a project of the same name.
ROLES = {"alpha": "member", "beta": "member", "operator": "admin", "services": "admin service"}

until = partial(waiting.until, interval=0.03)


class Keystone(keystone.Identity):
    """A real Keystone with the users of `ROLES`, and with Swift in its catalog."""

    def __init__(self, stack: ExitStack, python: Path, folder: Path, swift_url: str) -> None:
        template = folder.with_name("keystone-empty")
        if not (template / "prepared").exists():
            keystone.prepare(python, template)
            (template / "prepared").touch()
        shutil.rmtree(folder, ignore_errors=True)
        shutil.copytree(template, folder)
        url = stack.enter_context(keystone.serve(python, folder, seconds=180, TOKEN_SECONDS="86400"))
        super().__init__(url, timeout=180)

        self.projects = {name: self.add_user(name, PASSWORD, name, roles.split()) for name, roles in ROLES.items()}
        self.swift_url = f"{swift_url}/v1/KEY_{self.projects['services']}"
        for kind, url in (("identity", self.url), ("object-store", self.swift_url)):
            self.set_endpoints(kind, kind, url, ("public", "internal"))
        self.tokens = {name: self.log_in(name, PASSWORD) for name in ROLES}


class Web(WebServer):
    """Serves `files`. A path that begins with `/stalled` gets half of its data, and then nothing."""

    def __init__(self) -> None:
        self.files: dict[str, bytes] = {}
        self.stalled: set[str] = set()
        super().__init__(WebHandler)

    def publish(self, path: str, data: bytes) -> str:
        self.files[path] = data
        return self.url + path


class WebHandler(QuietHandler):
    server: Web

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
        ports = {key: str(port) for key, port in self.ports.items()}
        environment = os.environ | ports | settings | {"SERVERS_DIR": str(self.work / "servers")}
        if not keep:
            return serve_script(self.stack, name, environment)
        script = TESTS / f"servers/{name}.sh"
        subprocess.run([script, "up"], env=environment, check=True)
        return parse_exports(subprocess.check_output([script, "env"], env=environment, text=True))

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
