"""Runs commands against live nodes, and lists the JSON fields of their output."""

import json
import re

import dataset
from dataset import ID
from inventory import json_paths, output_facts
from nodes import Node, start_cluster, wait_until
from surface_http import (
    add_api_routes,
    add_metrics,
    add_worker_names,
    start_stopped_fixture,
    unreachable_webhook,
    wait_for_cleaner_pass,
)

# The order matters: later commands use what earlier ones created.
CLIENT_COMMANDS = (
    "image list",
    "image show {plain}",
    "image create --name made --disk-format raw --container-format bare",
    "image upload disk.raw --name sent --disk-format raw",
    "image download {plain} got.raw",
    "image import made --file disk.raw --wait",
    "image delete sent",
    "image deleted",
    "image restore {kept}",
    "task list",
    "task show {task}",
    "cache fetch {copied}",
    "cache pin {plain}",
    "cache list",
    "cache explain {pinned}",
    "cache unpin {plain}",
    "cache drop {copied}",
    "cache clean",
    "metadefs export --path metadefs",
)
TWO_SITE_COMMANDS = (
    "metadefs load metadefs --endpoint {other}",
    "replicate size {api}",
    "replicate compare {api} {other}",
    "replicate dump {api} dumped",
    "replicate load dumped {other}",
    "replicate livecopy {api} {other}",
)
OPERATOR_COMMANDS = (
    "check",
    "status",
    "reload",
    "doctor",
    "policy list",
    "policy check",
    "policy explain get_image --roles admin --project p",
    "store list",
    "store check",
    "store stat file://{file}",
    "worker list",
    "worker show reaper",
    "worker run cleaner",
    "worker pause cleaner",
    "worker resume cleaner",
    "worker set store-auditor rate=64MiB",
    "registry stats",
    "registry check",
    "clock reset --yes",
)
EDGE_COMMANDS = (
    "edge bootset learn --config {config}",
    "edge bootset show {plain} --config {config}",
    "edge status --config {config}",
    "edge prefetch {pinned} --endpoint {api}",
    "edge bootset pin {plain} --endpoint {api}",
)
# These run on a new node that has one image.
OTHER_COMMANDS = (
    "store get file://{file} copy.raw --config {config}",
    "task cancel {plain} --endpoint {api}",
    "cache clear --endpoint {api}",
    "config from-glance glance-api.conf",
    "man pages",
    "check --config invalid.toml",
)
# These report the error in their JSON document if the node is down.
STOPPED_COMMANDS = ("status", "reload", "edge status")
# The output of these commands depends on background work, and they are safe to repeat.
POLLED_COMMANDS = (
    "status",
    "usage",
    "doctor",
    "worker",
    "cache list",
    "cache explain",
    "edge status",
    "cluster status",
)


def add_output(inventory, node, command, variant="", **values):
    """Runs a command with `-o json` and adds its fields. Returns its output, unless it is a polled command."""
    values = {"api": node.url, "config": node.config, **ID, **values}
    arguments = [word.format(**values) for word in command.split()]
    name = f"json {variant}glimpse {command}"

    def run():
        return node.run(*arguments, "-o", "json", check=False)

    if command.startswith(POLLED_COMMANDS):
        inventory.add_eventually(name, lambda: output_facts(run()))
        return None
    done = run()
    inventory.add(name, output_facts(done))
    return done.stdout


def add_client_output(sandbox, inventory, node):
    (node.folder / "disk.raw").write_bytes(dataset.content("disk", dataset.MIB + 1))
    (node.folder / "metadefs").mkdir()
    task = dataset.list_tasks(node)[0]["id"]
    for command in CLIENT_COMMANDS:
        add_output(inventory, node, command + " --endpoint {api}", task=task)
    other = Node(sandbox, "other", AUTH__MODE="none").start()
    for command in TWO_SITE_COMMANDS:
        add_output(inventory, node, command, other=other.url)


def add_operator_output(inventory, node):
    node.run("cluster", "snapshot", "save", "saved", "--config", node.config)
    add_output(inventory, node, "cluster snapshot inspect saved")
    for command in OPERATOR_COMMANDS:
        if command == "worker pause cleaner":
            wait_for_cleaner_pass(node)
        add_output(inventory, node, command + " --config {config}", file=node.folder / "second" / ID["pinned"])
    add_worker_names(inventory, node)
    rules = node.run("policy", "list", "--config", node.config, "-o", "json").stdout
    inventory.add("names of policy rules", re.findall(r'"name": ?"([^"]+)"', rules))
    for path in ("/status", "/ready", "/workers", "/doctor"):
        inventory.add_eventually(f"json GET {path}", lambda path=path: json_paths(node.admin(path).body))


def collect_node_and_edge(sandbox, inventory):
    """Uses the `stopped` fixture, so that lists are not empty. Reads metrics last, when they have samples."""
    node = start_stopped_fixture(sandbox)
    add_api_routes(inventory, node)
    add_client_output(sandbox, inventory, node)
    add_operator_output(inventory, node)
    add_metrics(inventory, "a node", node)

    edge = Node(sandbox, "edge", "edge.toml", AUTH__MODE="none").start()
    dataset.simulate_boot(edge, "admin")
    for command in EDGE_COMMANDS:
        add_output(inventory, edge, command)
    for command in ("reload", "doctor"):
        add_output(inventory, edge, command + " --config {config}", "of an edge ")
    inventory.add_eventually("json of an edge GET /status", lambda: json_paths(edge.admin("/status").body))
    add_metrics(inventory, "an edge", edge)


def collect_cluster(sandbox, inventory):
    node = start_cluster(sandbox)[0]

    def knows_all_versions():
        done = node.run("cluster", "status", "--config", node.config, "-o", "json", check=False)
        return done.returncode == 0 and all(member["version"] for member in json.loads(done.stdout)["nodes"])

    wait_until("`cluster status` shows the version of every node", knows_all_versions)
    add_output(inventory, node, "cluster status --config {config}")


def collect_sqlite(sandbox, inventory):
    node = Node(sandbox, "sqlite", "sqlite.toml")
    add_output(inventory, node, "registry migrate --config {config}", "with SQLite ")
    node.start()
    for command in ("registry stats", "registry check"):
        add_output(inventory, node, command + " --config {config}", "with SQLite ")


def collect_other_commands(sandbox, inventory):
    node = Node(sandbox, "node", AUTH__MODE="none").start()
    dataset.add_image(node, "shared", headers={"X-Image-Meta-Store": "second"})
    (node.folder / "pages").mkdir()
    (node.folder / "invalid.toml").write_text("[cache]\nno_such_key = 1\n")
    (node.folder / "glance-api.conf").write_text("[DEFAULT]\nbind_host = 127.0.0.1\nworkers = 4\n")
    for command in OTHER_COMMANDS:
        add_output(inventory, node, command, file=node.folder / "second" / ID["shared"])
    node.stop()
    for command in STOPPED_COMMANDS:
        add_output(inventory, node, command + " --config {config}", "of a stopped node ")


def collect_optional_workers(sandbox, inventory):
    """Adds the workers that run only with notifications, another site or a multi-tenant store."""
    url = sandbox.unreachable_url()
    swift = f'{{auth_url = "{url}/v3", user = "service:glimpse", key = "k", multi_tenant = true}}'
    settings = {
        "AUTH__MODE": "keystone",
        "AUTH__KEYSTONE__AUTH_URL": url + "/v3",
        "AUTH__KEYSTONE__PASSWORD": "p",
        "SITES": f'[{{name = "other", endpoint = "{url}"}}]',
        "STORES": f'[{{name = "swift", type = "swift", swift = {swift}}}]',
    }
    node = Node(sandbox, "node", **settings, **unreachable_webhook(sandbox)).start()
    add_worker_names(inventory, node)
    for worker in ("notifier", "site-replicator", "sharer"):
        add_output(inventory, node, f"worker show {worker} --config {{config}}")
