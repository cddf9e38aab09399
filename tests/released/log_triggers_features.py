"""Provides activities that make a node's workers and optional features log, in the form of `log_triggers.py`."""

import shutil

import dataset
from dataset import ID, IMAGE
from log_triggers import start_node
from nodes import Node, s3_store, send
from surface_cluster import scheduled_snapshots
from surface_http import unreachable_webhook


def clear_cache(sandbox, **settings):
    node = start_node(sandbox, **settings)
    node.call("DELETE", "/v2/cache")
    return node


def add_store_location(sandbox, **settings):
    """Names an object of a store as a location, which only an admin or a service may do."""
    endpoint = sandbox.unreachable_url()
    node = start_node(sandbox, STORES=s3_store(endpoint), **settings)
    dataset.add_image(node, "shared", upload=False)
    location = {"url": endpoint.replace("http://", "s3://") + "/images/object"}
    node.request("POST", IMAGE["shared"] + "/locations", location, "alice")
    return node


def download_rejected_image(sandbox, **settings):
    node = start_node(sandbox, **settings)
    dataset.add_image(node, "shared", visibility="shared")
    node.call("POST", IMAGE["shared"] + "/members", {"member": "bob"}, "alice")
    node.call("PUT", IMAGE["shared"] + "/members/bob", {"status": "rejected"}, "bob")
    node.request("GET", IMAGE["shared"] + "/file", user="bob")
    return node


def download_lost_image(sandbox, **settings):
    node = start_node(sandbox, **settings)
    dataset.add_image(node, "shared", headers={"X-Image-Meta-Store": "second"})
    (node.folder / "second" / ID["shared"]).unlink()
    node.request("GET", IMAGE["shared"] + "/file")
    return node


def download_without_manifest(sandbox, **settings):
    sandbox.release.unpack("stopped")
    shutil.rmtree(sandbox.root / "stopped/data/manifests")
    node = Node(sandbox, "stopped", **settings).start()
    node.call("GET", IMAGE["shared"] + "/file")
    return node


def fail_conversion(sandbox, **settings):
    conversion = {"IMPORT__PLUGINS": '["image_conversion"]', "IMPORT__CONVERSION__PROGRAM": shutil.which("false")}
    node = start_node(sandbox, **conversion, **settings)
    dataset.add_image(node, "qcow2", upload=False, disk_format="qcow2")
    node.call("PUT", IMAGE["qcow2"] + "/stage", dataset.DATA["qcow2"], "alice", dataset.OCTET_STREAM)
    node.call("POST", IMAGE["qcow2"] + "/import", dataset.GLANCE_DIRECT, "alice")
    return node


def block_admin_token(sandbox, **settings):
    sandbox.release.unpack("stopped")
    (sandbox.root / "stopped/data/ADMIN_TOKEN").mkdir()
    return Node(sandbox, "stopped", **settings).start()


def start_with_damaged_usage(sandbox, **settings):
    sandbox.release.unpack("stopped")
    (sandbox.root / "stopped/data/USAGE").write_text("damaged")
    return Node(sandbox, "stopped", **settings).start()


def start_without_marker_file(sandbox, **settings):
    sandbox.release.unpack("stopped")
    (sandbox.root / "stopped/second/.glimpse-store").unlink()
    return Node(sandbox, "stopped", **settings).spawn()


def start_without_needed_store(sandbox, **settings):
    sandbox.release.unpack("stopped")
    return Node(sandbox, "stopped", STORES='[{name = "local"}]', **settings).spawn()


def confirm_restore(sandbox, **settings):
    sandbox.release.unpack("snapshot")
    node = Node(sandbox, "stopped", **settings)
    node.run_json("restore", sandbox.root / "images.snapshot")
    node.start().run_json("restore", "--confirm")
    return node


def send_refused_preflight(sandbox, **settings):
    node = start_node(sandbox, API__CORS__ALLOWED_ORIGIN='["https://allowed.example"]', **settings)
    headers = {"Origin": "https://other.example", "Access-Control-Request-Method": "GET"}
    send(node.port, "OPTIONS", "/v2/images", headers=headers)
    return node


def use_missing_notify_socket(sandbox, **settings):
    node = Node(sandbox, "node", **settings)
    node.env["NOTIFY_SOCKET"] = str(sandbox.root / "missing.socket")
    return node.start()


def use_unreachable_collector(sandbox, **settings):
    tracing = {"TRACING__ENDPOINT": sandbox.unreachable_url(), "TRACING__SAMPLE_RATIO": "1.0"}
    node = start_node(sandbox, TRACING__EXPORT_INTERVAL="100ms", **tracing, **settings)
    node.call("GET", "/v2/images")
    return node


def use_http_server_as_broker(sandbox, **settings):
    """Names the node's own admin listener as the broker, because lapin logs only after it has connected."""
    node = Node(sandbox, "node", **settings)
    node.env["GLIMPSE_NOTIFICATIONS__AMQP__TRANSPORT_URL"] = f"rabbit://user:password@127.0.0.1:{node.admin_port}"
    return fail_delivery(node.start(), "amqp")


def overflow_notifications(sandbox, **settings):
    node = start_node(sandbox, NOTIFICATIONS__MAX_BACKLOG="1", **unreachable_webhook(sandbox), **settings)
    # The notifier logs the events that were dropped since its previous step.
    fail_delivery(node, "hook")
    for _ in range(2):
        node.call("POST", "/v2/images", {})
    return node


def fail_delivery(node, destination):
    """Keeps causing events, because a new node records them only after its notifier has started."""
    failures = f'notifications_failures_total{{destination="{destination}"}}'
    return node.wait_for("a delivery fails", lambda: node.call("POST", "/v2/images", {}) and node.metric(failures))


def change_policy(sandbox, **settings):
    policy = sandbox.root / "policy.json"
    policy.write_text("{}")
    node = start_node(sandbox, AUTH__POLICY_FILE=str(policy), AUTH__REREAD_INTERVAL="100ms", **settings)
    policy.write_text('{"get_images": "!"}')
    return node


def expire_deleted_image(sandbox, **settings):
    sandbox.release.unpack("stopped")
    return Node(sandbox, "stopped", WORKERS__REAPER__KEEP_DELETED="1s", **settings).start()


def save_scheduled_snapshot(sandbox, **settings):
    node = start_node(sandbox, **scheduled_snapshots(sandbox), **settings)
    node.admin("/workers/snapshotter/run", "POST")
    return node


def audit_stores(sandbox, **settings):
    node = start_node(sandbox, **settings)
    node.admin("/workers/store-auditor/run", "POST")
    return node
