"""Sets up an edge that belongs to a site and fills Nova's image cache, and runs its commands."""

import signal
import subprocess

import dataset
from behavior_defaults import effective_configuration, node_without_overrides
from behavior_node import observe_signal
from nodes import Node
from surface_edge import EDGE_UP, nova_settings, site_edge

EDGE_COMMANDS = (
    "edge bootset learn",
    "edge bootset show",
    "edge bootset show {plain}",
    "edge bootset show {late}",
    "edge bootset pin {plain} --endpoint {api}",
    "edge prefetch {plain} --endpoint {api}",
    "edge prefetch missing --endpoint {api}",
    "edge prefetch --endpoint {api}",
    "edge export missing --socket missing.socket --endpoint {api}",
    "edge status",
    "status",
    "doctor",
    "reload",
    "usage",
    "worker list",
    "cache list",
)


def observe_generated_configuration(sandbox, behavior, upstream):
    """Holds the keys of a file from `edge up`. The listeners get free ports, and their flags hold their defaults."""
    edge = node_without_overrides(sandbox, "generated")
    api, admin = (f"127.0.0.1:{port}" for port in (edge.port, edge.admin_port))
    edge.run("edge", "up", "--no-start", "--upstream", upstream.url, "--listen", api, "--admin-listen", admin)
    placeholders = {"URL": upstream.url, "API": api, "ADMIN": admin, "ROOT": str(sandbox.root)}
    keys = effective_configuration(edge, "glimpse-edge.toml", placeholders)
    start = ("node.", "auth.mode", "cache.", "edge.")
    behavior.add_defaults("edge up", {key: value for key, value in keys.items() if key.startswith(start)})


def observe_export(sandbox, behavior, edge):
    arguments = ["edge", "export", "plain", "--socket", "disk.socket", "--endpoint", edge.url, "--output", "json"]
    output = edge.folder / "export.json"
    with open(output, "wb") as file:
        process = sandbox.spawn(arguments, cwd=edge.folder, env=edge.env, stdout=file, stderr=subprocess.DEVNULL)
    edge.wait_for("`edge export` serves", lambda: output.read_bytes() or process.poll() is not None)
    observe_signal(behavior, "edge: glimpse edge export", process, signal.SIGTERM)


def observe_edge(sandbox, behavior):
    upstream = Node(sandbox, "node", AUTH__MODE="none").start()
    dataset.add_image(upstream, "plain")
    dataset.add_image(upstream, "shared", visibility="public")
    observe_generated_configuration(sandbox, behavior, upstream)

    edge, values = site_edge(sandbox, EDGE__HEALTH_INTERVAL="200ms", **nova_settings(sandbox))
    for situation, url in (
        ("invalid upstream", "malformed"),
        ("unreachable upstream", sandbox.unreachable_url()),
        ("new edge", upstream.url),
        ("file with other settings", sandbox.unreachable_url()),
    ):
        behavior.run(situation, edge, EDGE_UP, **values | {"upstream": url})

    edge.start().wait_for("an image is seeded", lambda: edge.metric('edge_nova_images{state="seeded"}'))
    dataset.simulate_boot(edge, "admin")
    behavior.run("edge", edge, *EDGE_COMMANDS)
    behavior.run("edge", edge, "clock reset --yes", "edge leave", "edge leave --undo")
    edge.wait_for("the image is seeded again", lambda: edge.metric('edge_nova_images{state="seeded"}'))
    observe_export(sandbox, behavior, edge)
    observe_signal(behavior, "edge: glimpse serve", edge.process, signal.SIGTERM)

    upstream.kill()
    peers = [values["site"], f"127.0.0.1:{sandbox.reserve_port()}"]
    edge.env["GLIMPSE_EDGE__SITE__PEERS"] = str(peers)
    edge.start().wait_for(
        "the edge is offline", lambda: edge.admin("/status").body["edge"]["offline_seconds"] is not None
    )
    behavior.run("offline edge", edge, "edge status", "doctor")

    certificate = (edge.folder / "ca/issued.txt").read_text().split()[0]
    behavior.run("edge", edge, "edge revoke missing --site-ca ca", "edge revoke {id} --site-ca ca", id=certificate)
