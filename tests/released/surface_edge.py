"""Lists the JSON fields and the metrics of an edge that belongs to a site or fills Nova's image cache."""

import json
import subprocess

import dataset
from dataset import ID
from inventory import json_paths
from nodes import Node
from ports import UPSTREAM_PORT
from surface_http import add_labelled_metrics
from surface_output import add_output

EDGE_UP = (
    "edge up --no-start --upstream {upstream} --listen {listen} --admin-listen {admin} --cache-size 32MiB"
    " --site-listen {site} --peer {site} --site-ca ca --config {config}"
)
NOVA_METRICS = ("edge_nova_images", "edge_nova_longest_read_wait_seconds", "edge_nova_affected_instances")


def start_upstream(sandbox):
    node = Node(sandbox, "node", port=UPSTREAM_PORT, AUTH__MODE="none").start()
    dataset.add_image(node, "plain", visibility="public")
    return node


def site_edge(sandbox, **settings):
    """Returns an edge that has no configuration yet, and the values for EDGE_UP."""
    edge = Node(sandbox, "edge", NODE__KEEP_FREE="0B", CACHE__KEEP_FREE="0B", **settings)
    edge.config = str(edge.folder / "edge.toml")
    return edge, {
        "upstream": f"http://127.0.0.1:{UPSTREAM_PORT}",
        "listen": f"127.0.0.1:{edge.port}",
        "admin": f"127.0.0.1:{edge.admin_port}",
        "site": f"127.0.0.1:{sandbox.reserve_port()}",
        "config": edge.config,
    }


def add_export_output(sandbox, inventory, edge):
    """Adds the document that `edge export` prints before it keeps serving."""
    command = "edge export {plain} --socket disk.socket --endpoint {api}"
    arguments = [*command.format(api=edge.url, **ID).split(), "-o", "json"]
    output = edge.folder / "export.json"
    with open(output, "wb") as file:
        process = sandbox.spawn(arguments, cwd=edge.folder, env=edge.env, stdout=file, stderr=subprocess.DEVNULL)
    edge.wait_for(
        "`edge export` prints its document", lambda: output.read_bytes().endswith(b"}\n") or process.poll() is not None
    )
    inventory.add(f"json glimpse {command}", json_paths(json.loads(output.read_bytes())))


def collect_site(sandbox, inventory):
    start_upstream(sandbox)
    edge, values = site_edge(sandbox)
    add_output(inventory, edge, EDGE_UP, **values)
    edge.start()
    add_export_output(sandbox, inventory, edge)
    add_output(inventory, edge, "edge status --config {config}", "with a site ")
    certificate = (edge.folder / "ca/issued.txt").read_text().split()[0]
    add_output(inventory, edge, "edge revoke {certificate} --site-ca ca --config {config}", certificate=certificate)


def nova_settings(sandbox):
    """Returns the settings of an edge that seeds every public image, which needs no mount."""
    instances = sandbox.root / "instances"
    (instances / "_base").mkdir(parents=True)
    return {
        "EDGE__NOVA__INSTANCES_PATH": str(instances),
        "EDGE__NOVA__NOVA_CONFIG": "",
        "EDGE__NOVA__MIN_FREE_SPACE": "0B",
        "EDGE__NOVA__IMAGES": '[{mode = "seed"}]',
    }


def start_nova_edge(sandbox, **settings):
    edge = Node(sandbox, "edge", "edge.toml", AUTH__MODE="none", **nova_settings(sandbox), **settings).start()
    seeded = b'edge_nova_images{state="seeded"} 1'
    return edge.wait_for("an image is seeded", lambda: seeded in edge.admin("/metrics").body)


def collect_sharing(sandbox, inventory):
    start_upstream(sandbox)
    edge = start_nova_edge(sandbox, EDGE__SHARING__LISTEN=f"127.0.0.1:{sandbox.reserve_port()}")
    add_output(inventory, edge, "edge status --config {config}", "with a sharing group ")


def collect_nova(sandbox, inventory):
    start_upstream(sandbox)
    edge = start_nova_edge(sandbox)
    add_labelled_metrics(inventory, "an edge", edge, NOVA_METRICS)
    for command in ("edge status", "doctor"):
        add_output(inventory, edge, command + " --config {config}", "with Nova ")
    for command in ("edge leave", "edge leave --undo"):
        add_output(inventory, edge, command + " --config {config}")
