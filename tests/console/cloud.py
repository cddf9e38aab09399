"""Three nodes and an edge on loopback, and the requests that the checks send to them."""

import http.client
import json
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any, TypeVar

T = TypeVar("T")

TIMEOUT_SECONDS = 60


def until(what: str, check: Callable[[], T | None]) -> T:
    """Polls until `check` returns a true value."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not (result := check()):
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(0.1)
    return result


def send(connection: http.client.HTTPConnection, method: str, path: str, body: Any = None, **headers: str) -> Any:
    """Sends bytes or JSON, requires success, and returns the response's JSON or bytes."""
    if isinstance(body, bytes):
        headers["Content-Type"] = "application/octet-stream"
    elif body is not None:
        body, headers["Content-Type"] = json.dumps(body).encode(), "application/json"
    connection.request(method, path, body, headers)
    response = connection.getresponse()
    data = response.read()
    assert response.status < 300, f"{method} {path}: {response.status} {data[:300]!r}"
    return json.loads(data) if response.getheader("Content-Type", "").startswith("application/json") else data


def connect(port: int) -> closing[http.client.HTTPConnection]:
    return closing(http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_SECONDS))


class Server:
    """A node or an edge."""

    def __init__(self, binary: Path, folder: Path, ports: Iterator[int], settings: dict[str, Any]) -> None:
        self.binary, self.folder, self.name = binary, folder, folder.name
        self.api_port, self.admin_port = next(ports), next(ports)
        self.console = f"http://127.0.0.1:{self.admin_port}/console/"
        self.process: subprocess.Popen[bytes] | None = None
        settings = {
            "node.name": self.name,
            "node.data_dir": str(folder / "data"),
            "api.listen": f"127.0.0.1:{self.api_port}",
            "admin.listen": f"127.0.0.1:{self.admin_port}",
            "cache.size": "512MiB",
            "cache.memory": "32MiB",
            "log.access": False,
            **settings,
        }
        settings = {key: value for key, value in settings.items() if value is not None}
        folder.mkdir()
        (folder / "glimpse.toml").write_text("".join(f"{key} = {to_toml(value)}\n" for key, value in settings.items()))

    def start(self) -> None:
        with open(self.folder / "log", "ab") as log:
            command = [str(self.binary), "serve", "--config", "glimpse.toml"]
            self.process = subprocess.Popen(command, cwd=self.folder, stdout=log, stderr=log)

    def kill(self) -> None:
        if self.process:
            self.process.kill()
            self.process.wait()

    def wait_until_ready(self) -> None:
        def is_ready() -> bool:
            assert self.process and self.process.poll() is None, (self.folder / "log").read_text()
            try:
                return bool(self.admin("GET", "/ready"))
            except (OSError, AssertionError):
                return False

        until(f"{self.name} is ready", is_ready)

    @property
    def token(self) -> str:
        return (self.folder / "data" / "ADMIN_TOKEN").read_text().strip()

    def api(self, method: str, path: str, body: Any = None, **headers: str) -> Any:
        with connect(self.api_port) as connection:
            return send(connection, method, path, body, **headers)

    def admin(self, method: str, path: str) -> Any:
        with connect(self.admin_port) as connection:
            return send(connection, method, path, Authorization=f"Bearer {self.token}")


def to_toml(value: Any) -> str:
    if isinstance(value, dict):
        return "{" + ", ".join(f"{key} = {to_toml(item)}" for key, item in value.items()) + "}"
    if isinstance(value, list):
        return "[" + ", ".join(map(to_toml, value)) + "]"
    return json.dumps(value)


def reserve_ports(stack: ExitStack) -> Iterator[int]:
    """Yields ports that stay bound, so that only a listener with SO_REUSEADDR can take them."""
    while True:
        holder = stack.enter_context(socket.socket())
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.bind(("127.0.0.1", 0))
        yield holder.getsockname()[1]


@contextmanager
def running_cloud(
    binary: Path, folder: Path, node_settings: dict[str, Any] | None = None
) -> Iterator[tuple[list[Server], Server]]:
    """Yields the nodes and the edge."""
    with ExitStack() as stack:
        ports = reserve_ports(stack)
        peers = {f"node-{number}": f"127.0.0.1:{next(ports)}" for number in (1, 2, 3)}
        (folder / "backups").mkdir()
        nodes = []
        for (name, address), zone in zip(peers.items(), "abc", strict=True):
            settings = {
                "node.zone": f"rack-{zone}",
                "stores": [{"name": "local", "type": "file", "default": True, "cache": "pool"}],
                "cluster.listen": address,
                "cluster.bootstrap": [f"{peer}@{at}" for peer, at in peers.items()],
                "workers.snapshotter.schedule": "@daily",
                "workers.snapshotter.directory": str(folder / "backups"),
                "import.uri_filter.allowed_hosts": ["127.0.0.1"],
                "import.uri_filter.allowed_ports": [],
                **(node_settings or {}),
            }
            nodes.append(Server(binary, folder / name, ports, settings))
        (folder / "instances").mkdir()
        settings = {
            "edge.upstream": f"http://127.0.0.1:{nodes[0].api_port}",
            "edge.boot_sets.window": "10m",
            "edge.nova.instances_path": str(folder / "instances"),
            "edge.nova.nova_config": "",
            "edge.nova.min_free_space": 0,
            "edge.nova.poll_interval": "1s",
            "edge.nova.images": [{"mode": "seed", "tags": ["nova"]}],
        }
        edge = Server(binary, folder / "edge-1", ports, settings)
        for server in [*nodes, edge]:
            stack.callback(server.kill)
            server.start()
        for server in [*nodes, edge]:
            server.wait_until_ready()
        yield nodes, edge
