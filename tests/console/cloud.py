"""Three nodes and an edge on loopback, and the requests that the checks send to them."""

import http.client
import json
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

from rig.nodes import Node
from rig.ports import free_address

TIMEOUT_SECONDS = 60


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


class Server(Node):
    """A node or an edge."""

    def __init__(self, binary: Path, folder: Path, settings: dict[str, Any], admin_host: str = "127.0.0.1") -> None:
        common = {"node.name": folder.name, "cache.size": "512MiB", "cache.memory": "32MiB", "log.access": False}
        super().__init__(binary, folder, common | settings, admin_host)
        self.console = f"{self.admin_url}/console/"

    @property
    def token(self) -> str:
        return (self.folder / "data" / "ADMIN_TOKEN").read_text().strip()

    def api(self, method: str, path: str, body: Any = None, **headers: str) -> Any:
        with connect(self.api_port) as connection:
            return send(connection, method, path, body, **headers)

    def admin(self, method: str, path: str) -> Any:
        with connect(self.admin_port) as connection:
            return send(connection, method, path, Authorization=f"Bearer {self.token}")


@contextmanager
def running_cloud(
    binary: Path, folder: Path, node_settings: dict[str, Any] | None = None
) -> Iterator[tuple[list[Server], Server]]:
    """Yields the nodes and the edge."""
    with ExitStack() as stack:
        peers = {f"node-{number}": free_address() for number in (1, 2, 3)}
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
            nodes.append(Server(binary, folder / name, settings))
        (folder / "instances").mkdir()
        settings = {
            "edge.upstream": nodes[0].url,
            "edge.boot_sets.window": "10m",
            "edge.nova.instances_path": str(folder / "instances"),
            "edge.nova.nova_config": "",
            "edge.nova.min_free_space": 0,
            "edge.nova.poll_interval": "1s",
            "edge.nova.images": [{"mode": "seed", "tags": ["nova"]}],
        }
        edge = Server(binary, folder / "edge-1", settings)
        for server in [*nodes, edge]:
            stack.callback(server.kill)
            server.start()
        for server in [*nodes, edge]:
            server.wait_until_ready()
        yield nodes, edge
