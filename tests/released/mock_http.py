"""Runs the small HTTP servers that stand in for other services."""

import contextlib

import ports
from rig.web import mock

MIRROR_URL = f"http://127.0.0.1:{ports.MIRROR_PORT}"
# These settings let a node import from the mirror.
MIRROR_SETTINGS = {
    "IMPORT__URI_FILTER__ALLOWED_HOSTS": '["127.0.0.1"]',
    "IMPORT__URI_FILTER__ALLOWED_PORTS": f"[{ports.MIRROR_PORT}]",
}


@contextlib.contextmanager
def serve(respond, port=0):
    """Yields the URL of a mock, once it is this scenario's turn on the port."""
    with mock(respond, port=ports.claim(port)) as server:
        yield server.url


def mirror(files):
    """Serves `files`, which maps names to bytes, at MIRROR_URL."""

    def respond(request):
        name = request.path.removeprefix("/")
        return (200, {}, files[name]) if name in files else (404, {}, b"")

    return serve(respond, ports.MIRROR_PORT)
