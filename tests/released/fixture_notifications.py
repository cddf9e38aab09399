"""Records and checks `notifications`: a node with events that its two webhooks have not received yet."""

import base64
import contextlib
import hmac
import json
import tomllib
from pathlib import Path

import dataset
import ports
from dataset import IMAGE
from expectations import expect_new_image
from mock_http import serve
from nodes import Node, poll
from results import StepError

WEBHOOKS = ("all", "some")


@contextlib.contextmanager
def receive():
    """Runs the webhooks, and yields the growing list of headers and bodies that each has received."""
    requests = {name: [] for name in WEBHOOKS}

    def respond(request):
        requests[request.path.removeprefix("/")].append((request.headers, request.body))
        return 204, {}, b""

    with serve(respond, ports.WEBHOOK_PORT):
        yield requests


def backlogs(node):
    return {name: node.metric(f'notifications_backlog{{destination="{name}"}}') for name in WEBHOOKS}


def wait_until_delivered(node):
    node.wait_for("no event waits", lambda: all(count == 0 for count in backlogs(node).values()))


def messages(requests):
    """Returns the messages by their ids, in the order of their first arrival. An event may arrive more than once."""
    return {headers["webhook-id"]: json.loads(body) for headers, body in requests}


def is_signed(secret, headers, body):
    key = base64.b64decode(secret.removeprefix("whsec_"))
    signed = f"{headers['webhook-id']}.{headers['webhook-timestamp']}.".encode() + body
    return headers["webhook-signature"] == "v1," + base64.b64encode(hmac.digest(key, signed, "sha256")).decode()


def changes_by_image(events):
    """Returns the ids of the messages about the changes of each image. Only their order is defined."""
    changes = {}
    for message_id, message in events.items():
        kind, payload = message["event_type"], message["payload"]
        if kind.startswith("image.") and kind != "image.send":
            changes.setdefault(payload.get("image_id") or payload["id"], []).append(message_id)
    return changes


def add_events(node):
    """Causes events of images, downloads, members, tasks and metadata definitions."""
    dataset.add_image(node, "unicode", name="Größe 镜像", tags=["标签"])
    node.call("GET", IMAGE["unicode"] + "/file", user="alice")
    dataset.add_shared_and_deleted_images(node)
    dataset.stage_image(node, "imported")
    node.call("POST", IMAGE["imported"] + "/import", dataset.GLANCE_DIRECT, "alice")
    node.wait_for("the import has ended", lambda: dataset.list_tasks(node)[0]["status"] == "success")
    dataset.add_metadefs(node)


def record_notifications(sandbox):
    node = Node(sandbox, "notifications", "notifications.toml")
    # The fixture also has events that were delivered, and that must not count as waiting.
    with receive():
        dataset.add_image(node.start(), "queued", upload=False)
        node.call("DELETE", IMAGE["queued"], user="alice")
        wait_until_delivered(node)
    with ports.bind(ports.WEBHOOK_PORT):
        add_events(node)
        node.stop()
        sandbox.release.pack("notifications")
        waiting = backlogs(node.start())["all"]
    with receive() as requests:
        wait_until_delivered(node)
    if (received := len(messages(requests["all"]))) != waiting:
        raise StepError(f"the webhook received {received} events, but {waiting} were waiting")
    for name in WEBHOOKS:
        sandbox.release.save(f"expected/notifications-{name}.json", messages(requests[name]))


def expect_delivery(results, name, recorded, requests, secret):
    received = messages(requests)
    results.expect(f"the ids of the events for webhook {name}", sorted(recorded), sorted(received))
    for message_id, message in recorded.items():
        results.expect(f"{message['event_type']} {message_id} for webhook {name}", message, received.get(message_id))
    results.expect(f"the order for webhook {name}", changes_by_image(recorded), changes_by_image(received))
    results.expect(f"the signatures for webhook {name}", {True}, {is_signed(secret, *request) for request in requests})


def check_notifications(results, sandbox, fixture):
    sandbox.release.unpack(fixture)
    recorded = {name: sandbox.release.load(f"expected/notifications-{name}.json") for name in WEBHOOKS}
    node = Node(sandbox, fixture, "notifications.toml")
    webhooks = tomllib.loads(Path(node.config).read_text(encoding="utf-8"))["notifications"]["webhooks"]
    with ports.bind(ports.WEBHOOK_PORT):
        # The backlog of the other webhook also counts the events that it has not subscribed to.
        results.expect("the events that wait", float(len(recorded["all"])), backlogs(node.start())["all"])
    with receive() as requests:
        wait_until_delivered(node)
        for webhook in webhooks:
            name = webhook["name"]
            expect_delivery(results, name, recorded[name], requests[name], webhook["secret"])
        path, _ = expect_new_image(results, node)
        image_id = path.rpartition("/")[2]
        is_announced = poll(lambda: image_id in changes_by_image(messages(requests["all"])))
        results.expect("a new image is announced", True, is_announced)
