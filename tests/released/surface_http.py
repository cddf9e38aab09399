"""Lists the routes of the API and admin listeners, and the metrics."""

import re
from functools import partial

from dataset import ID, IMAGE, add_image, simulate_boot
from inventory import json_paths
from nodes import EDGE_TOKEN_PATHS, NODE_TOKEN_PATHS, Node, s3_store, send
from ports import UPSTREAM_PORT

METHODS = ("get", "put", "post", "patch", "delete", "head", "options")
WEBHOOK_SECRET = "whsec_" + "A" * 32
NOTIFICATION_METRICS = (
    "notifications_backlog",
    "notifications_backlog_age_seconds",
    "notifications_dropped_total",
    "notifications_oversized_total",
    "notifications_sent_total",
    "notifications_failures_total",
)
NODE_ADMIN_REQUESTS = (
    "GET /live",
    "GET /ready",
    "GET /metrics",
    "GET /status",
    "POST /reload",
    "POST /snapshot",
    "GET /doctor",
    "GET /usage",
    "GET /workers",
    "GET /workers/cleaner",
    "POST /workers/cleaner/run",
    "POST /workers/cleaner/pause",
    "POST /workers/cleaner/resume",
    "POST /workers/store-auditor/set?rate=64MiB",
    "POST /workers/store-auditor/set?items_per_second=10",
    "POST /workers/store-auditor/set?window=",
    "POST /workers/reaper/set?dry_run=false",
    # The reaper has nothing to confirm, so the status is 409. An unknown action gets 404.
    "POST /workers/reaper/confirm",
    "POST /clock/reset",
)
EDGE_ADMIN_REQUESTS = (
    "GET /live",
    "GET /ready",
    "GET /metrics",
    "GET /status",
    "GET /status/all",
    "POST /boot-sets/learn",
    "GET /boot-sets",
    "POST /reload",
    "GET /doctor",
)


def add_api_routes(inventory, node):
    """Adds each operation of the OpenAPI document with its parameters, body types and success statuses."""
    document = node.call("GET", "/openapi.json")

    def resolve(value):
        if "$ref" not in value:
            return value
        target = document
        for name in value["$ref"].split("/")[1:]:
            target = target[name]
        return target

    for path, item in document["paths"].items():
        for method, operation in item.items():
            if method in METHODS:
                parameters = map(resolve, item.get("parameters", []) + operation.get("parameters", []))
                facts = {f"{one['in']} {one['name'].lower()}" for one in parameters if one["in"] != "path"}
                facts |= {f"body {kind}" for kind in resolve(operation.get("requestBody", {})).get("content", {})}
                facts |= {f"status {code}" for code in operation["responses"] if code.startswith("2")}
                inventory.add(f"route {method.upper()} {path}", facts)
    for path in ("/", "/healthcheck"):
        inventory.add(f"health check OPTIONS {path}", [f"status {send(node.port, 'OPTIONS', path).status}"])
    inventory.add("api versions", (version["id"] for version in node.request("GET", "/versions").body["versions"]))


def read_metrics(node, with_token=False):
    """Maps the name of each metric to its type and label names."""
    metrics, name = {}, ""
    for line in node.admin("/metrics", with_token=with_token).body.decode().splitlines():
        if header := re.match(r"# TYPE (\S+) (\S+)", line):
            name = header[1] + ("_total" if header[2] == "counter" else "")
            metrics[name] = {header[2]}
        elif not line.startswith("#"):
            metrics[name] |= {f"label {label}" for label in re.findall(r'[{,](\w+)="', line)}
    return metrics


def add_metrics(inventory, role, node):
    for name in read_metrics(node):
        # A label appears with the first sample, which a node may count after it has sent the response.
        inventory.add_eventually(f"metric of {role} {name}", lambda name=name: read_metrics(node).get(name, ()))


def add_labelled_metrics(inventory, role, node, names, with_token=False):
    """Adds metrics that a node lists only when it has a sample for them."""
    read = partial(read_metrics, node, with_token)
    node.wait_for(f"the metrics {', '.join(names)} appear", lambda: read().keys() >= set(names))
    for name in names:
        inventory.add_eventually(f"metric of {role} {name}", lambda name=name: read().get(name, ()))


def add_worker_names(inventory, node):
    inventory.add("names of workers", (worker["name"] for worker in node.admin("/workers").body))


def unreachable_webhook(sandbox):
    """Returns the settings for one webhook whose receiver refuses connections."""
    url = sandbox.unreachable_url()
    return {
        "NOTIFICATIONS__WEBHOOKS": f'[{{name = "hook", url = "{url}", secret = "{WEBHOOK_SECRET}"}}]',
        "NOTIFICATIONS__URI_FILTER__ALLOWED_HOSTS": '["127.0.0.1"]',
        "NOTIFICATIONS__URI_FILTER__ALLOWED_PORTS": f"[{url.rpartition(':')[2]}]",
    }


def collect_notification_metrics(sandbox, inventory):
    node = Node(sandbox, "node", **unreachable_webhook(sandbox)).start()
    add_image(node, "shared", upload=False)
    add_labelled_metrics(inventory, "a node", node, NOTIFICATION_METRICS)


def collect_store_metric(sandbox, inventory):
    """Adds store_up, which only a remote store has."""
    node = Node(sandbox, "s3", STORES=s3_store(sandbox.unreachable_url())).spawn()
    node.wait_for("the metric store_up appears", lambda: b"\nstore_up{" in node.admin("/metrics").body)
    inventory.add("metric of a node store_up", read_metrics(node)["store_up"])


def wait_for_cleaner_pass(node):
    """Call this before pausing the cleaner: if it has not finished a pass by then, it never reports `last_pass`."""
    node.wait_for("the cleaner has finished a pass", lambda: node.admin("/workers/cleaner").body[0]["report"]["passes"])


def response_facts(response):
    status, headers, body = response
    facts = {f"status {status}", f"type {headers.get('Content-Type', '').partition(';')[0]}"}
    return facts if isinstance(body, bytes) else facts | set(json_paths(body))


def admin_facts(node, request, with_token=False):
    method, path = request.split()
    return response_facts(node.admin(path, method, with_token))


def start_stopped_fixture(sandbox):
    sandbox.release.unpack("stopped")
    # Otherwise the first audit would be due once the fixture is 30 days old.
    no_audit = {"WORKERS__STORE_AUDITOR__INTERVAL": "36500d"}
    node = Node(sandbox, "stopped", port=UPSTREAM_PORT, AUTH__MODE="none", **no_audit).start()
    # The auditor has some fields only after a pass.
    node.admin("/workers/store-auditor/run", "POST")
    node.wait_for("the audit has ended", lambda: has_finished_pass(node, "store-auditor"))
    # This gives `doctor audit` a finding.
    node.admin("/workers/store-auditor/pause", "POST")
    return node


def has_finished_pass(node, worker):
    return node.admin(f"/workers/{worker}").body[0]["report"]["details"].get("last_pass")


def collect_admin_routes(sandbox, inventory):
    node = start_stopped_fixture(sandbox)
    node.admin("/workers/store-scanner/run", "POST")
    # A running pass has other fields, which a later run might never see.
    node.wait_for("a scan of the stores has ended", lambda: has_finished_pass(node, "store-scanner"))
    doctor_requests = [f"POST /doctor/{check}" for check in node.admin("/doctor").body]
    for request in (*doctor_requests, *NODE_ADMIN_REQUESTS):
        if request == "POST /workers/cleaner/pause":
            wait_for_cleaner_pass(node)
        inventory.add_eventually(f"admin route of a node {request}", partial(admin_facts, node, request))
    usage_with_token = partial(admin_facts, node, "GET /usage", with_token=True)
    inventory.add_eventually("admin route of a node GET /usage with the token", usage_with_token)

    edge = Node(sandbox, "edge", "edge.toml", AUTH__MODE="none").start()
    simulate_boot(edge, "admin")
    doctor_requests = [f"POST /doctor/{check}" for check in edge.admin("/doctor").body]
    for request in (*EDGE_ADMIN_REQUESTS, *doctor_requests):
        inventory.add_eventually(f"admin route of an edge {request}", partial(admin_facts, edge, request))


def collect_hold_routes(sandbox, inventory):
    node = Node(sandbox, "node").start()
    add_image(node, "shared", "admin", visibility="public")
    node.call("POST", IMAGE["shared"] + "/glimpse/v1/hold", user="bob")
    for request in ("GET /holds", "POST /holds/{shared}/end"):
        inventory.add(f"admin route of a node {request}", admin_facts(node, request.format(**ID)))


def collect_token_errors(sandbox, inventory):
    """Adds the responses to requests that need the admin token and lack it."""
    node = Node(sandbox, "node", port=UPSTREAM_PORT).start()
    edge = Node(sandbox, "edge", "edge.toml").start()
    for role, process in (("a node", node), ("an edge", edge)):
        response = send(process.admin_port, "POST", "/reload", headers={"Glimpse-Challenge": "0" * 64})
        inventory.add(f"admin route of {role} POST /reload without the token", response_facts(response))
    for role, process, paths in (("a node", node, NODE_TOKEN_PATHS), ("an edge", edge, EDGE_TOKEN_PATHS)):
        for path in paths:
            response = send(process.admin_port, "GET", path)
            inventory.add(f"admin route of {role} GET {path} without the token", response_facts(response))
