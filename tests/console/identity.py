"""A node whose mock Keystone knows the names and limits of the sample projects."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from cloud import Server
from rig.web import Response, mock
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


def respond(request: Any) -> Response:
    return 201 if request.command == "POST" else 200, {"X-Subject-Token": "token"}, RESPONSE


@contextmanager
def mock_keystone() -> Iterator[dict[str, Any]]:
    """Yields the settings of a node that uses the mock."""
    with mock(respond) as web:
        yield {"auth.mode": "keystone", "auth.keystone.auth_url": web.url, "auth.keystone.password": "secret"}


@contextmanager
def node_with_keystone(binary: Path, folder: Path) -> Iterator[Server]:
    with mock_keystone() as settings, ExitStack() as stack:
        node = Server(binary, folder, settings | {"limits.unified": True})
        stack.callback(node.kill)
        node.start()
        node.wait_until_ready()
        yield node
