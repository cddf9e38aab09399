"""Lists the routes under /raw, which the OpenAPI document leaves out, and the raw copies in the usage report."""

import dataset
from dataset import ID
from inventory import json_paths
from nodes import Node
from surface_http import response_facts

# The image is requested before the list, which shows its format only once it has been examined.
REQUESTS = (
    "GET /raw",
    "GET /raw/v2/images/{qcow2}",
    "GET /raw/v2/images/{qcow2}/locations",
    "HEAD /raw/v2/images/{qcow2}/file",
    "GET /raw/v2/images/{qcow2}/file",
    "GET /raw/v2/images/{qcow2}/glimpse/v1/manifest",
    "GET /raw/v2/images",
    "GET /raw/v2/images?disk_format=raw",
)


def collect_routes(sandbox, inventory):
    node = Node(sandbox, "node").start()
    dataset.add_image(node, "qcow2", disk_format="qcow2")
    for request in REQUESTS:
        method, path = request.format(**ID).split()
        response = node.request(method, path, headers={"X-Roles": "admin,member,reader,service"})
        inventory.add(f"route {request}", response_facts(response))


def collect_usage(sandbox, inventory):
    sandbox.release.unpack("raw-copies")
    node = Node(sandbox, "raw-copies/node", "retained.toml").start()
    for totals in node.run_json("usage")["raw_copies"].values():
        inventory.add("json glimpse usage with raw copies", json_paths(totals, ".raw_copies.STORE"))
