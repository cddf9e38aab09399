"""Checks that a build opens the data of every release completely, finishes pending work and keeps new writes."""

import argparse
import shutil
import sys
from concurrent.futures import ProcessPoolExecutor
from functools import partial

import dataset
import ports
from dataset import DATA, ID, IMAGE, UPLOAD_OFFSET
from expectations import (
    expect_data,
    expect_durable_write,
    expect_new_image,
    expect_responses,
    is_download,
    require_later_clock,
)
from fixture_backups import check_restored, check_scheduled
from fixture_boots import check_boots
from fixture_catalog import check_catalog, check_catalog_history, check_catalog_logins
from fixture_checksums import check_checksums
from fixture_clock import check_clock, check_clock_reset
from fixture_database import check_kept_restrictions, check_lost_changes, check_node_keys, check_reaper_leases
from fixture_diverged import check_diverged
from fixture_glance_files import check_glance_files
from fixture_joined import check_joined
from fixture_manifests import check_shared_manifests
from fixture_notifications import check_notifications
from fixture_nova import check_nova, check_nova_rebooted
from fixture_offers import check_left, check_offers
from fixture_own_holds import check_own_holds
from fixture_qcow2 import check_qcow2
from fixture_raw_copies import check_raw_copies
from fixture_restores import check_admins_only, check_image_restore, check_unconfirmed
from fixture_retained import check_held, check_project_holds, check_quarantine, check_removed_location
from fixture_rights import check_rights
from fixture_rolled_back import check_rolled_back
from fixture_sparse import check_sparse
from fixture_swift import check_swift
from fixture_temp_urls import check_temp_urls
from fixture_upload_attempts import check_upload_attempts
from fixture_usage import check_usage
from nodes import Node, poll, send, start_cluster, wait_until
from queries import EDGE_QUERIES, observe
from releases import Release, all_releases
from results import Results
from sandbox import die_with_parent, open_sandbox


def expect_registry_state(results, node):
    """Checks the state that listings do not show: a paused worker, a used id and a restorable image."""
    results.expect("the updater is paused", [{"paused": True}], node.admin("/workers/updater").body)
    reuse = node.request("POST", "/v2/images", {"id": ID["deleted"]})
    results.expect("the id of the deleted image cannot be reused", 409, reuse.status)
    node.call("POST", IMAGE["kept"] + "/actions/restore")
    expect_data(results, node, IMAGE["kept"], DATA["kept"])


def expect_pending_work(results, node):
    """Checks the pin and the registry state, then finishes the open upload and imports the staged data."""
    results.expect("the image is still pinned", True, poll(lambda: dataset.is_pinned(node)))
    expect_registry_state(results, node)

    upload = IMAGE["resumable"] + "/uploads/current"
    offset = {"Upload-Offset": str(UPLOAD_OFFSET)}
    results.expect("the open upload", {"status": 204, "headers": offset}, observe(node, f"alice HEAD {upload}"))
    dataset.finish_upload(node, "resumable", DATA["resumable"], UPLOAD_OFFSET)
    expect_data(results, node, IMAGE["resumable"], DATA["resumable"])

    dataset.import_staged(node, "staged")
    expect_data(results, node, IMAGE["staged"], DATA["staged"])


def check_node(results, sandbox, fixture):
    sandbox.release.unpack(fixture)
    node = Node(sandbox, fixture, "sqlite.toml" if fixture == "sqlite" else "node.toml").start()
    expect_responses(results, node, fixture)
    expect_pending_work(results, node)
    expect_durable_write(results, node)


def check_stores(results, sandbox, _):
    """A backup may omit the cache and the manifests, so the stores alone must supply every byte."""
    sandbox.release.unpack("stopped")
    for folder in ("cache", "manifests"):
        shutil.rmtree(sandbox.root / "stopped/data" / folder)
    expect_responses(results, Node(sandbox, "stopped").start(), "stopped", is_download)


def check_admin_token(results, sandbox, _):
    """Commands need the token that the release has stored."""
    sandbox.release.unpack("stopped")
    node = Node(sandbox, "stopped")
    token = (node.folder / "data/ADMIN_TOKEN").read_text().strip()
    node.start()

    def resume_updater(headers):
        return send(node.admin_port, "POST", "/workers/updater/resume", headers=headers).status

    results.expect("a command without a token", 401, resume_updater({}))
    results.expect("a command with another token", 401, resume_updater({"Authorization": f"Bearer {token[::-1]}"}))
    results.expect("a command with the stored token", 200, resume_updater({"Authorization": f"Bearer {token}"}))
    results.expect("the updater is resumed", [{"paused": False}], node.admin("/workers/updater").body)
    node.run("worker", "pause", "updater", "--config", node.config)
    results.expect("`worker pause` finds the token", [{"paused": True}], node.admin("/workers/updater").body)


def check_snapshot(results, sandbox, fixture):
    sandbox.release.unpack(fixture)
    node, snapshot = Node(sandbox, "stopped"), sandbox.root / "images.snapshot"
    node.run("cluster", "snapshot", "inspect", snapshot)
    node.run("cluster", "snapshot", "restore", snapshot, "--config", node.config)
    node.start().run_json("restore", "--confirm")
    expect_responses(results, node, "stopped")
    expect_registry_state(results, node)
    expect_durable_write(results, node)


def check_cluster(results, sandbox, fixture):
    sandbox.release.unpack(fixture)
    # The first release kept one copy in the store that has no rule. A second copy would change the images' `updated_at`
    # and ETag while the responses are compared, so `default-copies` checks that instead.
    settings = {"CLUSTER__COPIES": "1"} if sandbox.release.name == "8c8fe7e" else {}
    first, second, third = nodes = start_cluster(sandbox, **settings)
    for node in nodes:
        expect_responses(results, node, fixture, lambda query: not is_download(query))
    # Nothing has been downloaded yet, so the second copies must supply the data. The pinned image has only one copy.
    first.stop()
    wait_until("the remaining nodes have a quorum", lambda: second.request("GET", IMAGE["plain"]).status == 200)
    expect_responses(results, second, fixture, lambda query: is_download(query) and ID["pinned"] not in query)
    expect_responses(results, first.start(), fixture, is_download)
    expect_pending_work(results, first)
    expect_data(results, third, *expect_new_image(results, second))


def count_copies_of_new_image(results, nodes):
    nodes[0].wait_for("the disks are announced", lambda: all(map(has_announced_disks, nodes)))
    image_id = expect_new_image(results, nodes[0])[0].rpartition("/")[2]
    return sum((node.folder / "data/images" / image_id).exists() for node in nodes)


def has_announced_disks(node):
    return node.admin("/workers/presence").body[0]["report"]["details"].get("announced")


def check_default_copies(results, sandbox, _):
    """Without a rule, the cluster of every release keeps two copies, also of an image that had one."""
    sandbox.release.unpack("cluster")
    nodes = start_cluster(sandbox, PLACEMENT="[]")
    results.expect("the copies of a new image", 2, count_copies_of_new_image(results, nodes))

    def has_second_copy():
        return sum((node.folder / "second" / ID["pinned"]).exists() for node in nodes) >= 2

    results.expect("the pinned image gets a second copy", True, poll(has_second_copy))


def expect_offline_service(results, edge):
    edge.wait_for("the edge reports that it is offline", lambda: b"\nedge_offline 1" in edge.admin("/metrics").body)
    expect_responses(results, edge, "edge")
    refused = edge.request("GET", IMAGE["plain"] + "/file", user="bob")
    results.expect("a user without a cached authorization is refused", 503, refused.status)


def check_edge(results, sandbox, fixture):
    sandbox.release.unpack(fixture)
    edge = Node(sandbox, fixture, "edge.toml")
    require_later_clock(edge)
    with ports.bind(ports.UPSTREAM_PORT):
        edge.start()
        shown = edge.run("edge", "bootset", "show", ID["plain"], "--config", edge.config, check=False)
        results.expect(f"the exit code of `edge bootset show` {shown.stderr.strip()}", 0, shown.returncode)
        expect_offline_service(results, edge)
        edge.stop()
    sandbox.release.unpack("stopped")
    Node(sandbox, "stopped", port=ports.UPSTREAM_PORT).start()
    edge.start()
    for query in EDGE_QUERIES:
        _, method, path = query.split()
        cache_status = edge.request(method, path, user="admin").headers.get("Cache-Status", "")
        results.expect(f"{path} is cached", "edge; hit", cache_status[:9])
    expect_responses(results, edge, fixture)
    expect_new_image(results, edge)


def check_dump(results, sandbox, fixture):
    sandbox.release.unpack(fixture)
    node = dataset.load_dump(sandbox)
    expect_responses(results, node, fixture)
    expect_new_image(results, node)


FIRST_CHECKS = {
    "stopped": check_node,
    "killed": check_node,
    "stores": check_stores,
    "snapshot": check_snapshot,
    "sqlite": check_node,
    "cluster": check_cluster,
    "default-copies": check_default_copies,
    "edge": check_edge,
    "dump": check_dump,
}
SECOND_CHECKS = FIRST_CHECKS | {
    "admin-token": check_admin_token,
    "joined": check_joined,
    "held": check_held,
    "quarantine": check_quarantine,
    "notifications": check_notifications,
    "scheduled": check_scheduled,
    "restored": check_restored,
    "nova": check_nova,
    "nova-rebooted": check_nova_rebooted,
}
THIRD_CHECKS = SECOND_CHECKS | {
    "usage": check_usage,
    "project-holds": check_project_holds,
    "catalog": check_catalog,
    "checksums": check_checksums,
    "temp-urls": check_temp_urls,
    "rights": check_rights,
    "qcow2": check_qcow2,
    "qcow2-rebooted": check_qcow2,
    "swift": check_swift,
}
FOURTH_CHECKS = THIRD_CHECKS | {
    "clock": check_clock,
    "clock-reset": check_clock_reset,
    "unconfirmed": check_unconfirmed,
    "image-restore": check_image_restore,
    "rolled-back": check_rolled_back,
    "rolled-back-shared": check_rolled_back,
    "catalog-history": check_catalog_history,
    "sparse": check_sparse,
    "glance-files": check_glance_files,
    "offers": check_offers,
    "left": check_left,
}
FIFTH_CHECKS = FOURTH_CHECKS | {
    "upload-attempts": check_upload_attempts,
    "digests": check_checksums,
    "node-keys": check_node_keys,
    "lost-changes": check_lost_changes,
    "reaper-leases": check_reaper_leases,
}
CHECKS = FIFTH_CHECKS | {
    "shared-manifests": check_shared_manifests,
    "admins-only": check_admins_only,
    "kept-restrictions": check_kept_restrictions,
    "own-holds": check_own_holds,
    "diverged": check_diverged,
    "diverged-confirmed": check_diverged,
    "removed-location": check_removed_location,
    "catalog-logins": check_catalog_logins,
    "boots": check_boots,
    "boots-rebooted": check_boots,
    "raw-copies": check_raw_copies,
}
# The fixtures of each release that is older than some of them. Any other release must have all of CHECKS.
OLDER_RELEASES = {
    "8c8fe7e": FIRST_CHECKS,
    "a56125f0": SECOND_CHECKS,
    "8cb8618e": THIRD_CHECKS,
    "ea5db749": FOURTH_CHECKS,
    "c7a68fe4": FIFTH_CHECKS,
}
# The checks mostly wait, and each release has its own work directory.
CONCURRENT_RELEASES = 5


def check_release(binary, fixtures, release):
    results = Results()
    available = OLDER_RELEASES.get(release.name, CHECKS)
    for fixture in fixtures or available:
        if fixture not in available:
            print(f"{release.name} {fixture}: not checked, because the release is older than this fixture", flush=True)
            continue
        with results.section(f"{release.name} {fixture}"), open_sandbox(binary, release) as sandbox:
            CHECKS[fixture](results, sandbox, fixture)
    return results


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--binary", required=True, metavar="PATH", help="the glimpse binary to check")
    parser.add_argument("--release", choices=[one.name for one in all_releases()], help="default: all")
    parser.add_argument("fixtures", nargs="*", metavar="FIXTURE", help=f"any of {', '.join(CHECKS)}; default: all")
    arguments = parser.parse_args()
    if unknown := [fixture for fixture in arguments.fixtures if fixture not in CHECKS]:
        parser.error(f"unknown fixture {unknown[0]}; choose from {', '.join(CHECKS)}")

    results = Results()
    releases = [Release(arguments.release)] if arguments.release else all_releases()
    with ProcessPoolExecutor(CONCURRENT_RELEASES, initializer=die_with_parent) as pool:
        for counts in pool.map(partial(check_release, arguments.binary, arguments.fixtures), releases):
            results.passed += counts.passed
            results.failed += counts.failed
    return results.finish()


if __name__ == "__main__":
    sys.exit(main())
