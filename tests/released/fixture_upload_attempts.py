"""Records and checks `upload-attempts`: a node with two uploads that ended early, one of them without a length."""

import hashlib
import socket

import dataset
from dataset import IMAGE, OCTET_STREAM
from expectations import expect_data
from nodes import Node

# A node cannot recognize a start that only repeats one block, as `dataset.content` does.
DATA = hashlib.shake_256(b"attempt").digest(40_000)
# The rest is longer than this part, so that only its start shows that it is not the whole file.
SENT = DATA[:10_001]
REQUEST_ID = "req-8c8fe7e0-0000-4000-8000-000000000001"
# The header that frames the first attempt of each image, and the bytes that follow it.
ATTEMPTS = {
    "plain": (f"Content-Length: {len(DATA)}", SENT),
    "late": ("Transfer-Encoding: chunked", b"%x\r\n%s\r\n" % (len(SENT), SENT)),
}


def interrupt_upload(node, name):
    framing, body = ATTEMPTS[name]
    lines = (
        f"PUT {IMAGE[name]}/file HTTP/1.1",
        "Host: 127.0.0.1",
        "Content-Type: application/octet-stream",
        f"X-OpenStack-Request-ID: {REQUEST_ID}",
        framing,
    )
    with socket.create_connection(("127.0.0.1", node.port)) as connection:
        connection.sendall("\r\n".join(lines).encode() + b"\r\n\r\n" + body)
        node.wait_for("the upload has begun", lambda: node.call("GET", IMAGE[name])["status"] == "saving")
    node.wait_for("the upload has failed", lambda: node.call("GET", IMAGE[name])["status"] == "queued")


def record_upload_attempts(sandbox):
    node = Node(sandbox, "upload-attempts", AUTH__MODE="none").start()
    for name in ATTEMPTS:
        dataset.add_image(node, name, upload=False)
        interrupt_upload(node, name)
    node.stop()
    sandbox.release.pack("upload-attempts")


def check_upload_attempts(results, sandbox, fixture):
    sandbox.release.unpack(fixture)
    node = Node(sandbox, fixture, AUTH__MODE="none").start()
    headers = OCTET_STREAM | {"X-OpenStack-Request-ID": REQUEST_ID}
    for name in ATTEMPTS:
        rest = node.request("PUT", IMAGE[name] + "/file", DATA[len(SENT) :], headers=headers)
        results.expect(f"a repetition without the start of image {name}", 409, rest.status)
        node.wait_for("the image is queued", lambda name=name: node.call("GET", IMAGE[name])["status"] == "queued")
        node.call("PUT", IMAGE[name] + "/file", DATA, headers=headers)
        expect_data(results, node, IMAGE[name], DATA)
