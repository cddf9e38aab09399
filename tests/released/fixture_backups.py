"""Records and checks `scheduled`, a store with scheduled snapshots, and `restored`, a store that changed its owner."""

import dataset
from expectations import expect_durable_write, expect_refusal, expect_responses
from nodes import Node
from queries import PLAIN_QUERIES, observe_all


def backup_node(sandbox, folder):
    """Returns a node whose store is the folder `store` beside its own."""
    return Node(sandbox, folder, "backups.toml")


def list_snapshots(node):
    return node.run_json("cluster", "snapshot", "list")


def wait_for_current_snapshot(node):
    """A node that has missed a scheduled time writes a snapshot when it starts."""

    def is_current():
        age = node.metric("snapshot_age_seconds")
        return list_snapshots(node) and age < 24 * 3600

    node.wait_for("the node has a current snapshot", is_current)


def write_snapshot(node):
    wait_for_current_snapshot(node)
    earlier = list_snapshots(node)
    node.run("worker", "run", "snapshotter", "--config", node.config)
    node.wait_for("a new snapshot is the last in the list", lambda: list_snapshots(node)[-1] not in earlier)


def restore(node, snapshot_name):
    file = node.sandbox.root / "fetched.snapshot"
    node.run("cluster", "snapshot", "fetch", snapshot_name, file, "--config", node.config)
    node.run("cluster", "snapshot", "restore", file, "--config", node.config)
    return node


def populate_and_back_up(node):
    wait_for_current_snapshot(node.start())
    dataset.add_plain_images(node)
    write_snapshot(node)


def record_scheduled(sandbox):
    node = backup_node(sandbox, "scheduled/old")
    populate_and_back_up(node)
    sandbox.release.save("expected/scheduled.json", observe_all(node, PLAIN_QUERIES))
    node.stop()
    sandbox.release.save("expected/scheduled-list.json", {"snapshots": list_snapshots(node)})
    sandbox.release.pack("scheduled")


def check_scheduled(results, sandbox, fixture):
    sandbox.release.unpack(fixture)
    recorded = sandbox.release.load("expected/scheduled-list.json")["snapshots"]
    old, new = backup_node(sandbox, "scheduled/old"), backup_node(sandbox, "scheduled/new")
    results.expect("the snapshots, listed without a data directory", recorded, list_snapshots(new))
    write_snapshot(old.start())
    old.stop()
    results.expect("the snapshots before the new ones", recorded, list_snapshots(old)[: len(recorded)])
    expect_responses(results, restore(new, recorded[-1]["name"]).start(), fixture)
    new.run_json("restore", "--confirm")
    expect_durable_write(results, new)


def record_restored(sandbox):
    old, new = backup_node(sandbox, "restored/old"), backup_node(sandbox, "restored/new")
    populate_and_back_up(old)
    old.stop()
    restore(new, list_snapshots(new)[-1]["name"]).start().run_json("restore", "--confirm")
    sandbox.release.save("expected/restored.json", observe_all(new, PLAIN_QUERIES))
    new.stop()
    sandbox.release.pack("restored")


def check_restored(results, sandbox, fixture):
    """A file store has no fence object. Its marker file keeps the old cluster out instead."""
    sandbox.release.unpack(fixture)
    old, new = backup_node(sandbox, "restored/old"), backup_node(sandbox, "restored/new")
    refused = old.run("serve", "--config", old.config, check=False)
    expect_refusal(results, "the node of the old cluster", "belongs to store", refused)
    expect_responses(results, new.start(), fixture)
    expect_durable_write(results, new)
