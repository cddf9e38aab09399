"""Creates the fixtures of a release and records the responses that the release gives for them."""

import dataset
from dataset import DATA, ID
from fixture_backups import record_restored, record_scheduled
from fixture_boots import record_boots
from fixture_catalog import record_catalog, record_catalog_history
from fixture_checksums import record_checksums, record_digests
from fixture_clock import record_clock, record_clock_reset
from fixture_database import record_lost_changes, record_node_keys, record_reaper_leases
from fixture_diverged import record_diverged
from fixture_glance_files import record_glance_files
from fixture_joined import record_joined
from fixture_manifests import record_shared_manifests
from fixture_notifications import record_notifications
from fixture_nova import record_nova
from fixture_offers import record_left, record_offers
from fixture_own_holds import record_own_holds
from fixture_qcow2 import record_qcow2
from fixture_raw_copies import record_raw_copies
from fixture_restores import record_image_restore, record_unconfirmed
from fixture_retained import record_held, record_project_holds, record_quarantine, record_removed_location
from fixture_rights import record_rights
from fixture_rolled_back import record_rolled_back
from fixture_sparse import record_sparse
from fixture_swift import record_swift
from fixture_temp_urls import record_temp_urls
from fixture_upload_attempts import record_upload_attempts
from fixture_usage import record_usage
from nodes import Node, start_cluster, wait_until
from ports import UPSTREAM_PORT
from queries import EDGE_QUERIES, observe, observe_all
from results import StepError
from sandbox import open_sandbox


def record_killed(sandbox):
    node = Node(sandbox, "killed").start()
    dataset.populate(node)
    node.stop()
    dataset.add_late_changes(node.start())
    sandbox.release.save("expected/killed.json", observe_all(node))
    registry = node.admin("/status").body["registry"]
    if registry["durable"] + 5 > registry["applied"]:
        raise StepError(f"the tables are not behind the Raft log, so the fixture would test no replay: {registry}")
    node.kill()
    sandbox.release.pack("killed")


def record_stopped(sandbox):
    """Records the stopped node and the fixtures that derive from it: edge, snapshot and dump."""
    release = sandbox.release
    node = Node(sandbox, "stopped", port=UPSTREAM_PORT).start()
    dataset.populate(node)
    edge = Node(sandbox, "edge", "edge.toml").start()
    dataset.simulate_boot(edge, "alice")
    edge.admin("/boot-sets/learn", "POST")
    release.save("expected/edge.json", {query: observe(edge, query) for query in EDGE_QUERIES})
    edge.stop()
    release.save("expected/stopped.json", observe_all(node))
    node.run("cluster", "snapshot", "save", sandbox.root / "images.snapshot", "--config", node.config)
    node.stop()
    release.pack("edge")
    release.pack("stopped")
    release.pack("snapshot", "images.snapshot", "stopped/data/images", "stopped/second")
    record_dump(sandbox)


def without_local_fields(value):
    """Removes the timestamps and versions that each site assigns itself."""
    if isinstance(value, dict):
        local = ("created_at", "updated_at", "ETag")
        return {key: without_local_fields(item) for key, item in value.items() if key not in local}
    return [without_local_fields(item) for item in value] if isinstance(value, list) else value


def record_dump(sandbox):
    node = Node(sandbox, "stopped", AUTH__MODE="none").start()
    node.run("replicate", "dump", node.url, sandbox.root / "dump", "--members")
    node.stop()
    sandbox.release.pack("dump")
    responses = observe_all(dataset.load_dump(sandbox))
    stable = {query: value for query, value in responses.items() if "/v2/images/" in query or "sort=name" in query}
    sandbox.release.save("expected/dump.json", without_local_fields(stable))


def record_sqlite(sandbox):
    node = Node(sandbox, "sqlite", "sqlite.toml")
    node.run("registry", "migrate", "--config", node.config)
    dataset.populate(node.start())
    sandbox.release.save("expected/sqlite.json", observe_all(node))
    node.stop()
    sandbox.release.pack("sqlite")


def record_cluster(sandbox):
    nodes = start_cluster(sandbox)
    dataset.populate(nodes[0])

    def count_copies(name):
        return sum((node.folder / "data/images" / ID[name]).exists() for node in nodes)

    replicated = [name for name in DATA if name not in ("staged", "resumable", "pinned", "kept", "late")]
    wait_until("each image has two copies", lambda: all(count_copies(name) == 2 for name in replicated))
    dataset.wait_until_quiet(nodes[0])
    sandbox.release.save("expected/cluster.json", observe_all(nodes[0]))
    for node in nodes:
        node.stop()
    sandbox.release.pack("cluster")


# The fixtures that need FUSE or other programs come first, so that a machine without them fails early.
RECORDERS = (
    record_nova,
    record_qcow2,
    record_boots,
    record_offers,
    record_left,
    record_swift,
    record_raw_copies,
    record_catalog,
    record_killed,
    record_stopped,
    record_sqlite,
    record_cluster,
    record_joined,
    record_held,
    record_quarantine,
    record_notifications,
    record_scheduled,
    record_restored,
    record_usage,
    record_project_holds,
    record_checksums,
    record_temp_urls,
    record_rights,
    record_clock,
    record_clock_reset,
    record_unconfirmed,
    record_image_restore,
    record_rolled_back,
    record_catalog_history,
    record_sparse,
    record_glance_files,
    record_upload_attempts,
    record_digests,
    record_node_keys,
    record_lost_changes,
    record_reaper_leases,
    record_shared_manifests,
    record_own_holds,
    record_diverged,
    record_removed_location,
)


def record_fixtures(binary, release):
    for record in RECORDERS:
        with open_sandbox(binary, release) as sandbox:
            record(sandbox)
