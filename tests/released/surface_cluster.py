"""Lists the JSON fields of the commands for membership and snapshots, and the metrics of a cluster member."""

import json

import dataset
from nodes import CLUSTER_ELECTION_TICKS, Node, wait_until
from surface_http import add_labelled_metrics, add_worker_names
from surface_output import add_output

PEER_METRICS = (
    "cluster_peer_reachable",
    "cluster_peer_lag_entries",
    "cluster_peer_far_behind",
    "cluster_peer_draining",
    "cluster_peer_feature_level",
)
CONFIG = " --config {config}"


def member(sandbox, number, **settings):
    """Returns a node that can create a cluster or join one with a token."""
    return Node(
        sandbox,
        f"member-{number}",
        NODE__NAME=f"node-{number}",
        CLUSTER__LISTEN=f"127.0.0.1:{sandbox.reserve_port()}",
        REGISTRY__ELECTION_TICKS=CLUSTER_ELECTION_TICKS,
        **settings,
    )


def wait_until_caught_up(node):
    def is_caught_up():
        done = node.run("cluster", "status", "--config", node.config, "-o", "json", check=False)
        members = json.loads(done.stdout)["nodes"] if done.returncode == 0 else []
        return len(members) == 2 and all(one["version"] and one["behind"] == 0 for one in members)

    wait_until("both members have caught up", is_caught_up)


def collect_membership(sandbox, inventory):
    first, second = member(sandbox, 1), member(sandbox, 2)
    add_output(inventory, first, "cluster init" + CONFIG)
    first.start()
    token = json.loads(add_output(inventory, first, "cluster token" + CONFIG))["tokens"][0]
    add_output(inventory, second, "cluster join --token {token}" + CONFIG, token=token)
    second.start()
    wait_until_caught_up(first)
    add_output(inventory, first, "cluster promote node-2" + CONFIG)
    add_labelled_metrics(inventory, "a node", first, PEER_METRICS)
    add_worker_names(inventory, first)
    for command in ("status", "usage"):
        add_output(inventory, first, command + CONFIG, "of a cluster member ")
    for command in ("drain node-2 --no-wait", "drain node-2 --cancel", "transfer node-2"):
        wait_until_caught_up(first)
        add_output(inventory, first, "cluster " + command + CONFIG)
    wait_until_caught_up(second)
    add_output(inventory, second, "cluster remove node-1" + CONFIG)


def scheduled_snapshots(sandbox):
    """Returns the settings that turn the snapshotter on."""
    directory = sandbox.root / "snapshots"
    directory.mkdir()
    return {"WORKERS__SNAPSHOTTER__SCHEDULE": "@daily", "WORKERS__SNAPSHOTTER__DIRECTORY": str(directory)}


def collect_snapshots(sandbox, inventory):
    node = Node(sandbox, "node", **scheduled_snapshots(sandbox)).start()
    dataset.add_image(node, "shared")
    node.admin("/workers/snapshotter/run", "POST")
    node.wait_for("a snapshot is saved", lambda: node.admin("/workers/snapshotter").body[0]["report"]["passes"])
    add_output(inventory, node, "worker show snapshotter" + CONFIG)
    add_worker_names(inventory, node)
    name = json.loads(add_output(inventory, node, "cluster snapshot list" + CONFIG))[0]["name"]
    add_output(inventory, node, "cluster snapshot fetch {name} fetched" + CONFIG, name=name)
    add_output(inventory, node, "cluster snapshot save saved" + CONFIG)
    node.stop()
    add_output(inventory, node, "cluster snapshot save salvaged --salvage" + CONFIG)
    restored = Node(sandbox, "restored")
    add_output(inventory, restored, "cluster snapshot restore {file}" + CONFIG, file=node.folder / "saved")
