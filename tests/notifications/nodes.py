"""Nodes whose configuration `glimpse config from-glance` makes from a glance-api.conf."""

import json
import re
import subprocess
import urllib.request
from pathlib import Path

import servers
import wire
from capture import PERSONAS
from rig.ports import free_port
from rig.waiting import require
from waiting import until

# The exit code of a conversion that leaves out something that Glance does, here its database and its pipeline.
LOST = 3

# What a glance-api.conf does not say. The short lease and backoff make the recovery from faults quick.
SETTINGS = {
    "auth.mode": "trusted-headers",
    "node.keep_free": "0B",
    "cache.size": "64MiB",
    "cache.keep_free": "0B",
    "log.access": "false",
    "workers.singleton_lease": "4s",
    "workers.first_backoff": "200ms",
    "notifications.max_backoff": "1s",
}


class Node(servers.Service):
    """One node. `settings` override keys of the converted configuration."""

    def __init__(self, binary: Path, folder: Path, glance_conf: Path, settings: dict[str, str]) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        super().__init__(folder.name, str(folder), free_port())
        self.binary, self.config = binary, folder / "glimpse.toml"
        self.admin = f"127.0.0.1:{free_port()}"
        own = {"node.name": self.name, "node.data_dir": str(folder / "data"), "admin.listen": self.admin}
        own["api.listen"] = f"127.0.0.1:{self.port}"
        self.environment = {
            f"GLIMPSE_{key.upper().replace('.', '__')}": value for key, value in (SETTINGS | own | settings).items()
        }
        self.convert(glance_conf)

    def convert(self, glance_conf: Path) -> None:
        made = subprocess.run([self.binary, "config", "from-glance", glance_conf], capture_output=True, text=True)
        lost = re.search(r"lost .*(oslo_messaging|notifications|publisher)", made.stderr)
        require(made.returncode in (0, LOST) and not lost, f"config from-glance {glance_conf}:\n{made.stderr}")
        self.config.touch(0o600)
        self.config.write_text(made.stdout)

    def command(self, *words: str) -> subprocess.CompletedProcess:
        command = [self.binary, *words, "--config", self.config]
        return subprocess.run(command, env=self.environment, capture_output=True, text=True, timeout=60)

    def spawn(self) -> None:
        """Starts the node, without waiting for a quorum."""
        self.start([self.binary, "serve", "--config", self.config], f"http://{self.admin}/live", **self.environment)

    def wait_until_ready(self) -> None:
        until(f"{self.name} to be ready", lambda: self.send("GET", "/v2/images?limit=1").status == 200)

    def kill(self) -> None:
        if self.server:
            self.server.kill()

    def log(self) -> str:
        return self.server.output() if self.server else ""

    def send(self, method: str, path: str, body: object = None, headers: dict | None = None) -> wire.Answer:
        """Sends one request, once. The status is 0 if there is no response."""
        return wire.Peer(self).attempt(wire.Request("alpha", method, path, headers or {}, body), PERSONAS["alpha"])

    def create(self, **properties: str) -> str:
        """Creates an image and returns its ID."""
        answer = self.send("POST", "/v2/images", properties)
        require(answer.status == 201, f"creating an image on {self.name}: {answer}")
        return answer.json()["id"]

    def metric(self, name: str) -> float | None:
        """Returns the metric `notifications_NAME` of the broker, or None if the node does not report it."""
        token = Path(self.folder, "data", "ADMIN_TOKEN").read_text().strip()
        request = urllib.request.Request(f"http://{self.admin}/metrics", headers={"Authorization": f"Bearer {token}"})
        with urllib.request.urlopen(request, timeout=30) as response:
            text = response.read().decode()
        found = re.search(rf'^notifications_{name}{{destination="amqp"}} (\S+)$', text, re.MULTILINE)
        return float(found[1]) if found else None

    def wait_until_published(self, seconds: float = 60) -> None:
        until(f"an empty backlog on {self.name}", lambda: self.metric("backlog") == 0, seconds)
        require(self.metric("dropped_total") == 0, f"{self.name} reports dropped events")

    def leader(self) -> str | None:
        status = json.loads(self.command("cluster", "status", "-o", "json").stdout or "{}")
        return next((node["name"] for node in status.get("nodes", []) if node["role"] == "leader"), None)
