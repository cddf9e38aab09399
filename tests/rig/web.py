"""Plain HTTP requests, and the small servers that stand in for other services."""

import contextlib
import functools
import json
import threading
from collections.abc import Callable
from http.client import HTTPException
from http.server import BaseHTTPRequestHandler, SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import ProxyHandler, Request, build_opener

# A proxy in the developer's environment must not get the tests' requests.
HTTP = build_opener(ProxyHandler({}))
# A status, headers, and either bytes or a JSON value.
Response = tuple[int, dict[str, Any], Any]


def request(
    url: str, method: str = "GET", body: bytes | None = None, kind: str = "application/json", timeout: float = 30
) -> bytes:
    """Returns the body of the response. Raises an OSError unless the request succeeds."""
    headers = {} if body is None else {"Content-Type": kind}
    with HTTP.open(Request(url, body, headers, method=method), timeout=timeout) as response:
        return bytes(response.read())


def responds(url: str) -> bool:
    """A list of versions and a demand for a token also show that an OpenStack service is up."""
    try:
        with HTTP.open(url, timeout=30):
            return True
    except HTTPError as error:
        return error.code in (300, 401)
    except (OSError, HTTPException):
        return False


class WebServer(ThreadingHTTPServer):
    """Serves in a thread from its creation until the end of its `with` block, or else of the process."""

    request_queue_size = 128

    def __init__(self, handler: Callable[..., BaseHTTPRequestHandler], host: str = "127.0.0.1", port: int = 0) -> None:
        super().__init__((host, port), handler)
        self.url = f"http://{host}:{self.server_port}"
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()


class QuietHandler(BaseHTTPRequestHandler):
    def log_message(self, format: str, *args: Any) -> None:
        """Keeps the requests out of the output."""


def mock(respond: Callable[[Any], Response], host: str = "127.0.0.1", port: int = 0) -> WebServer:
    """`respond` gets the handler of each request, with the additional attribute `body`."""

    class Handler(QuietHandler):
        def handle_any(self) -> None:
            self.body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            status, headers, body = respond(self)
            if not isinstance(body, bytes):
                headers, body = headers | {"Content-Type": "application/json"}, json.dumps(body).encode()

            self.send_response(status)
            for name, value in (headers | {"Content-Length": len(body)}).items():
                self.send_header(name, str(value))
            with contextlib.suppress(ConnectionError):
                self.end_headers()
                if self.command != "HEAD":
                    self.wfile.write(body)

        do_GET = do_HEAD = do_POST = do_DELETE = handle_any

    return WebServer(Handler, host, port)


def serve_files(folder: Path | str, protocol: str = "HTTP/1.0") -> WebServer:
    class Handler(QuietHandler, SimpleHTTPRequestHandler):
        protocol_version = protocol

    return WebServer(functools.partial(Handler, directory=str(folder)))
