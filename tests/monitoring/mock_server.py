"""An S3 server with empty buckets, and a webhook receiver. The argument is its port on the loopback address."""

import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Handler(BaseHTTPRequestHandler):
    def respond(self) -> bytes:
        path, _, parameters = self.path.partition("?")
        is_bucket = "/" not in path.strip("/")
        root = "ListMultipartUploadsResult" if "uploads" in parameters else "ListBucketResult"
        listing = f"<{root}><IsTruncated>false</IsTruncated></{root}>"
        body = (listing if is_bucket else "<Error><Code>NoSuchKey</Code></Error>").encode()
        self.send_response(200 if is_bucket else 404)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        return body

    def do_HEAD(self) -> None:
        self.respond()

    def do_GET(self) -> None:
        self.wfile.write(self.respond())

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response(204)
        self.end_headers()


if __name__ == "__main__":
    ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
