"""Runs a private RabbitMQ for the benchmark `notifications`, until SIGTERM: `serve_broker.py FOLDER PORT`.

Once the broker is up, an HTTP server on PORT responds with JSON. /url returns the broker's transport URL. /take
returns the number of messages in the queue `notifications.info`, and removes them.
"""

import contextlib
import http.server
import json
import signal
import sys
from pathlib import Path

from broker import Broker

VHOST = "bench"
QUEUE = "notifications.info"


class Handler(http.server.BaseHTTPRequestHandler):
    broker: Broker

    def take(self) -> int:
        queues = self.broker.table("list_queues", "-p", VHOST, "name", "messages")
        self.broker.control("purge_queue", "-p", VHOST, QUEUE)
        return sum(queue["messages"] for queue in queues if queue["name"] == QUEUE)

    def do_GET(self) -> None:
        body = json.dumps(self.take() if self.path == "/take" else self.broker.url(VHOST))
        self.send_response(200)
        self.end_headers()
        self.wfile.write(body.encode())


def main() -> None:
    folder, port = sys.argv[1:]
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    with contextlib.closing(Broker(Path(folder).resolve(), [VHOST])) as broker:
        broker.start()
        Handler.broker = broker
        http.server.HTTPServer(("127.0.0.1", int(port)), Handler).serve_forever()


if __name__ == "__main__":
    main()
