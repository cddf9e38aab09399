"""Lists the JSON fields and the metrics for daily work: changing images, usage, holds, backups and the catalog."""

import dataset
from dataset import IMAGE
from fixture_catalog import NAME, UNSIGNED_CATALOG, build_files, catalog_node
from fixture_temp_urls import start_with_keys
from inventory import json_paths
from mock_http import mirror
from nodes import Node
from surface_http import add_labelled_metrics
from surface_output import add_output

# The order matters: later commands use what earlier ones changed.
COMMANDS = (
    "image url {shared}",
    "image set {shared} --visibility shared --property os_distro=debian --tag old --tag stable",
    "image unset {shared} --tag old",
    "image share {shared} bob",
    "image members {shared}",
    "image accept {shared}",
    "image reject {shared}",
    "image unshare {shared} bob",
    "image publish {shared}",
    "image hide {shared}",
    "image unhide {shared}",
    "image deactivate {shared}",
    "image reactivate {shared}",
    "image copy {shared} --to second",
    "image move {hidden} --to second",
    "image list --long",
    "image list --mislabeled",
    "usage",
    "hold list",
    "hold end {community}",
    "backup saved",
)
USAGE_METRICS = ("usage_used_bytes", "usage_free_bytes", "usage_project_bytes")


def collect_daily_commands(sandbox, inventory):
    node = start_with_keys(sandbox)
    dataset.add_image(node, "hidden")
    dataset.add_image(node, "community", visibility="public")
    node.call("POST", IMAGE["community"] + "/glimpse/v1/hold")
    node.call("GET", IMAGE["community"] + "/file")
    # This image is declared as raw.
    dataset.add_image(node, "qcow2")
    for command in COMMANDS:
        add_output(inventory, node, command + " --config {config}")
    add_labelled_metrics(inventory, "a node", node, USAGE_METRICS, with_token=True)
    node.stop()
    add_output(inventory, Node(sandbox, "restored"), "restore {file} --config {config}", file=node.folder / "saved")


def collect_last_use(sandbox, inventory):
    node = Node(sandbox, "node").start()
    dataset.add_image(node, "shared")
    node.call("GET", IMAGE["shared"] + "/file")
    path = "/v2/images?os_glance_last_use=show"
    inventory.add_eventually(f"json GET {path}", lambda: json_paths(node.call("GET", path)))


def collect_catalog(sandbox, inventory):
    node = catalog_node(sandbox).start()
    (node.folder / "catalog.toml").write_text(UNSIGNED_CATALOG)
    add_output(inventory, node, "catalog init")
    for number in (1, 2):
        with mirror(build_files(number)):
            add_output(inventory, node, "catalog sync catalog.toml --config {config}")
    for command in ("catalog rollback {name}", "doctor catalog", "catalog forget {name}"):
        add_output(inventory, node, command + " --config {config}", name=NAME)


def collect_restores(sandbox, inventory):
    node = Node(sandbox, "node", WORKERS__REAPER__KEEP_DELETED="0s").start()
    dataset.add_image(node, "shared")
    node.run_json("backup", "saved")
    node.call("DELETE", IMAGE["shared"])
    (node.folder / "disk.raw").write_bytes(dataset.DATA["shared"])
    add_output(inventory, node, "restore saved --image {shared} --data disk.raw --config {config}")
    add_output(inventory, node, "restore --confirm --config {config}")
    node.stop()
    add_output(inventory, Node(sandbox, "restored"), "restore ../node/saved --confirm --config {config}")
