"""Lists the console's routes on a node and an edge, with the JSON fields of its data routes."""

from functools import partial

import dataset
from dataset import ID
from nodes import Node, send
from ports import UPSTREAM_PORT
from surface_edge import start_nova_edge
from surface_http import response_facts

COMMON_PATHS = (
    "/console",
    "/console/",
    "/console/api/summary",
    "/console/api/history?seconds=60",
    "/console/api/cache",
)
NODE_PATHS = (
    *COMMON_PATHS,
    "/console/api/workers",
    "/console/api/images",
    "/console/api/images?by=name&q=pl",
    f"/console/api/image?id={ID['pinned']}",
    "/console/api/tasks",
)
EDGE_PATHS = (*COMMON_PATHS, "/console/api/boots")


def get(node, path, headers=None):
    return response_facts(send(node.admin_port, "GET", path, headers=headers))


def add_routes(inventory, role, node, paths):
    token = {"Authorization": f"Bearer {(node.folder / 'data/ADMIN_TOKEN').read_text().strip()}"}
    for path in paths:
        name = f"console route of {role} GET {path}"
        inventory.add(name, (f"without the token {fact}" for fact in get(node, path) if fact.startswith("status")))
        inventory.add_eventually(name, partial(get, node, path, token))


def collect_routes(sandbox, inventory):
    sandbox.release.unpack("stopped")
    node = Node(sandbox, "stopped", port=UPSTREAM_PORT, AUTH__MODE="none").start()
    node.call("GET", dataset.IMAGE["pinned"] + "/file")
    edge = start_nova_edge(sandbox)
    dataset.simulate_boot(edge, "admin")
    edge.admin("/boot-sets/learn", "POST")
    dataset.simulate_boot(edge, "admin")
    add_routes(inventory, "a node", node, NODE_PATHS)
    add_routes(inventory, "an edge", edge, EDGE_PATHS)
