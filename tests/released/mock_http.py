"""Runs the small HTTP servers that stand in for other services."""

import contextlib
import http.server
import json
import threading

import ports

MIRROR_URL = f"http://127.0.0.1:{ports.MIRROR_PORT}"
# These settings let a node import from the mirror.
MIRROR_SETTINGS = {
    "IMPORT__URI_FILTER__ALLOWED_HOSTS": '["127.0.0.1"]',
    "IMPORT__URI_FILTER__ALLOWED_PORTS": f"[{ports.MIRROR_PORT}]",
}


class Handler(http.server.BaseHTTPRequestHandler):
    def respond(self):
        self.body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        status, headers, body = self.server.respond(self)
        if not isinstance(body, bytes):
            headers, body = headers | {"Content-Type": "application/json"}, json.dumps(body).encode()
        self.send_response(status)
        for name, value in (headers | {"Content-Length": len(body)}).items():
            self.send_header(name, value)
        with contextlib.suppress(ConnectionError):
            self.end_headers()
            if self.command != "HEAD":
                self.wfile.write(body)

    do_GET = do_HEAD = do_POST = do_DELETE = respond

    def log_message(self, *_):
        """Keeps the requests out of the output."""


class Server(http.server.ThreadingHTTPServer):
    request_queue_size = 128


@contextlib.contextmanager
def serve(respond, port=0):
    """Yields the URL of a server. `respond` maps a request to a status, headers, and either bytes or a JSON value."""
    with Server(("127.0.0.1", ports.claim(port)), Handler) as server:
        server.respond = respond
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


def mirror(files):
    """Serves `files`, which maps names to bytes, at MIRROR_URL."""

    def respond(request):
        name = request.path.removeprefix("/")
        return (200, {}, files[name]) if name in files else (404, {}, b"")

    return serve(respond, ports.MIRROR_PORT)
