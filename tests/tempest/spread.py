"""What stands before several nodes: each request goes to the next one, as no balancer of connections could have it.
Those about the cache, which is each node's own, go to the first."""

import contextlib
import http.client
import http.server
import itertools

from rig.web import WebServer

# Of one connection only (RFC 9110 7.6.1).
HOP_BY_HOP = {"connection", "keep-alive", "transfer-encoding", "expect"}


class Spread(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    # Set by `before`.
    ports, turn = [], None

    def log_message(self, *_):
        pass

    def body(self):
        if "chunked" not in self.headers.get("Transfer-Encoding", ""):
            length = self.headers.get("Content-Length")
            return None if length is None else self.rfile.read(int(length))
        pieces = []
        while size := int(self.rfile.readline().split(b";")[0], 16):
            pieces.append(self.rfile.read(size))
            self.rfile.readline()
        while self.rfile.readline().strip():
            pass
        return b"".join(pieces)

    def forward(self):
        body = self.body()
        headers = {name: value for name, value in self.headers.items() if name.lower() not in HOP_BY_HOP}
        if body is not None:
            headers["Content-Length"] = str(len(body))
        port = self.ports[0] if "/cache" in self.path else next(self.turn)
        node = http.client.HTTPConnection("127.0.0.1", port, timeout=120)
        try:
            node.request(self.command, self.path, body, headers)
            answer = node.getresponse()
            data = answer.read()
        finally:
            node.close()
        self.send_response_only(answer.status, answer.reason)
        for name, value in answer.getheaders():
            if name.lower() not in HOP_BY_HOP | {"content-length"}:
                self.send_header(name, value)
        if answer.status not in (204, 304):
            length = answer.getheader("Content-Length") if self.command == "HEAD" else None
            self.send_header("Content-Length", length or str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    do_GET = do_HEAD = do_POST = do_PUT = do_PATCH = do_DELETE = do_OPTIONS = forward


@contextlib.contextmanager
def before(ports):
    """Listens for as long as the block runs; its port."""
    handler = type("Handler", (Spread,), {"ports": ports, "turn": itertools.cycle(ports)})
    with WebServer(handler) as server:
        yield server.server_port
