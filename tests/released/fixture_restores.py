"""Records and checks `unconfirmed`, a restore that awaits its confirmation, and `image-restore`, an interrupted one."""

import dataset
import ports
from dataset import DATA, ID, IMAGE, OCTET_STREAM
from expectations import expect_data, expect_responses
from fixture_notifications import backlogs, changes_by_image, messages, receive, wait_until_delivered
from nodes import Node, poll
from queries import observe_all
from results import StepError

RESTORE_IMAGE = ("restore", "saved", "--image", ID["shared"], "--data", "disk.raw")


def restore_in_place(node, backup):
    """Replaces the data directory of a stopped node with a restored one, and keeps the store that is inside it."""
    data, original = node.folder / "data", node.sandbox.root / "original"
    data.rename(original)
    data.mkdir()
    (original / "images").rename(data / "images")
    node.run_json("restore", backup)


def record_unconfirmed(sandbox):
    """The backup has an event that the original could not deliver."""
    node = Node(sandbox, "unconfirmed", "notifications.toml")
    with ports.bind(ports.WEBHOOK_PORT):
        node.start()
        node.wait_for("events are recorded", lambda: node.call("POST", "/v2/images", {}) and backlogs(node)["all"])
        dataset.add_image(node, "queued", upload=False)
        node.run_json("backup", sandbox.root / "saved")
        node.stop()
        restore_in_place(node, sandbox.root / "saved")
        sandbox.release.save("expected/unconfirmed.json", observe_all(node.start(), [f"admin GET {IMAGE['queued']}"]))
        node.stop()
    sandbox.release.pack("unconfirmed")


def notifier_activities(node):
    return {worker["activity"] for worker in node.admin("/workers/notifier").body}


def check_unconfirmed(results, sandbox, fixture):
    sandbox.release.unpack(fixture)
    node = Node(sandbox, fixture, "notifications.toml")
    with receive() as requests:
        expect_responses(results, node.start(), fixture)
        poll(lambda: requests["all"] or notifier_activities(node) == {"paused"})
        results.expect("the activities of the notifiers", {"paused"}, notifier_activities(node))
        results.expect("the events that were sent before the confirmation", [], requests["all"])

        node.run_json("restore", "--confirm")
        wait_until_delivered(node)
        is_sent = ID["queued"] in changes_by_image(messages(requests["all"]))
        results.expect("the confirmation releases the event in the backup", True, is_sent)


def check_admins_only(results, sandbox, _):
    sandbox.release.unpack("unconfirmed")
    node = Node(sandbox, "unconfirmed", "notifications.toml")

    def owner_status():
        return node.request("GET", IMAGE["queued"], user="alice").status

    with receive():
        node.start()
        results.expect("the owner's request before the confirmation", 503, owner_status())
        node.run_json("restore", "--confirm")
        results.expect("the owner's request after it", 200, owner_status())


def record_image_restore(sandbox):
    """A limit on the size stops the restore after it has recreated the record."""
    node = Node(sandbox, "image-restore", "retained.toml").start()
    dataset.add_image(node, "shared", visibility="shared", tags=["golden"])
    node.call("POST", IMAGE["shared"] + "/members", {"member": "bob"}, "alice")
    node.run_json("backup", "saved")
    node.call("DELETE", IMAGE["shared"])
    node.stop()

    (node.folder / "disk.raw").write_bytes(DATA["shared"])
    node = Node(sandbox, "image-restore", "retained.toml", LIMITS__IMAGE_SIZE_CAP="1KiB").start()
    done = node.run(*RESTORE_IMAGE, "--config", node.config, check=False)
    if not done.returncode or node.request("GET", IMAGE["shared"]).status != 200:
        raise StepError(f"the restore was not interrupted after its first step: {done.stderr}")
    sandbox.release.save("expected/image-restore.json", observe_all(node, [f"admin GET {IMAGE['shared']}"]))
    node.stop()
    sandbox.release.pack("image-restore")


def check_image_restore(results, sandbox, fixture):
    sandbox.release.unpack(fixture)
    node = Node(sandbox, fixture, "retained.toml").start()
    expect_responses(results, node, fixture)
    upload = node.request("PUT", IMAGE["shared"] + "/file", b"other data", "alice", OCTET_STREAM)
    results.expect("the owner cannot give the image other data", 409, upload.status)

    node.run_json(*RESTORE_IMAGE)
    expect_data(results, node, IMAGE["shared"], DATA["shared"])
    results.expect("the members", [{"member_id": "bob"}], node.call("GET", IMAGE["shared"] + "/members")["members"])
    tagged = node.request("PUT", IMAGE["shared"] + "/tags/new", user="alice")
    results.expect("the owner can change the image again", 204, tagged.status)
