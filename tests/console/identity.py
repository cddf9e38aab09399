"""A node whose mock Keystone knows the names and limits of the sample projects."""

import json
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from cloud import Server, reserve_ports
from samples import MARKUP, PLATFORM, RESEARCH

PROJECTS = [{"id": PLATFORM, "name": "platform"}, {"id": RESEARCH, "name": MARKUP}]
LIMITS = {"image_size_total": 2048, "image_count_total": 4}

# Each kind of request finds its own field in this one response.
RESPONSE = {
    "token": {
        "expires_at": "2999-01-01T00:00:00.000000Z",
        "user": {"id": "user"},
        "project": PROJECTS[0],
        "roles": [{"name": "admin"}],
    },
    "catalog": [{"id": "glimpse", "type": "image", "endpoints": []}],
    "projects": PROJECTS,
    "registered_limits": [{"resource_name": name, "default_limit": limit} for name, limit in LIMITS.items()],
    "limits": [],
}


class Keystone(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.send_response(201 if self.command == "POST" else 200)
        self.send_header("X-Subject-Token", "token")
        self.end_headers()
        self.wfile.write(json.dumps(RESPONSE).encode())

    def do_POST(self) -> None:
        self.do_GET()

    def log_message(self, format: str, *args: Any) -> None:
        pass


@contextmanager
def node_with_keystone(binary: Path, folder: Path) -> Iterator[Server]:
    with ThreadingHTTPServer(("127.0.0.1", 0), Keystone) as keystone, ExitStack() as stack:
        threading.Thread(target=keystone.serve_forever, daemon=True).start()
        stack.callback(keystone.shutdown)
        settings = {
            "auth.mode": "keystone",
            "auth.keystone.auth_url": f"http://127.0.0.1:{keystone.server_port}",
            "auth.keystone.password": "secret",
            "limits.unified": True,
        }
        node = Server(binary, folder, reserve_ports(stack), settings)
        stack.callback(node.kill)
        node.start()
        node.wait_until_ready()
        yield node
