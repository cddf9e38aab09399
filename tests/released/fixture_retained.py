"""Records and checks data that no image refers to, but that must stay: holds, removed locations and the quarantine."""

import hashlib
import re
import shutil
import struct

import dataset
from dataset import DATA, ID, IMAGE
from expectations import expect_data, expect_new_image
from nodes import Node, poll, send
from queries import sha256

# One chunk that does not compress, because Python cannot decode a compressed frame.
HELD_DATA = hashlib.shake_256(b"held").digest(20_000)
PLAIN_FRAME = 0
HELD_RESPONSE = {"status": 200, "sha256": sha256(struct.pack("<IBI", 0, PLAIN_FRAME, len(HELD_DATA)) + HELD_DATA)}
# The folder of the data directory in which each image has a quarantined object.
QUARANTINED = {"plain": "images", "staged": "staging"}


def wait_for_reaper(node):
    """Returns when the reaper has worked through its queue, and has then scanned the store from start to end."""
    image_id = node.call("POST", "/v2/images", dataset.RAW)["id"]
    node.call("PUT", f"/v2/images/{image_id}/file", b"deleted", headers=dataset.OCTET_STREAM)
    node.call("DELETE", f"/v2/images/{image_id}")
    file = node.folder / "data/images" / image_id
    node.wait_for("the data of a deleted image is gone", lambda: not file.exists())
    for _ in range(2):
        file.write_bytes(b"orphan")
        node.wait_for("an orphan is gone", lambda: not file.exists())


def record_held(sandbox):
    node = Node(sandbox, "held", "retained.toml").start()
    dataset.add_image(node, "deleted", "admin", upload=False, visibility="public")
    node.call("PUT", IMAGE["deleted"] + "/file", HELD_DATA, headers=dataset.OCTET_STREAM)
    token = take_hold(node, "bob")
    node.call("DELETE", IMAGE["deleted"])
    wait_for_reaper(node)
    node.stop()
    sandbox.release.save("expected/held.json", {"token": token})
    sandbox.release.pack("held")


def read_held_chunk(node, token):
    response = send(
        node.port, "GET", IMAGE["deleted"] + "/glimpse/v1/hold/chunks?at=0", headers={"Glimpse-Hold": token}
    )
    return {"status": response.status, "sha256": sha256(response.body) if response.status == 200 else None}


def check_held(results, sandbox, fixture):
    sandbox.release.unpack(fixture)
    token = sandbox.release.load("expected/held.json")["token"]
    node = Node(sandbox, fixture, "retained.toml")
    # The store must supply the data.
    shutil.rmtree(node.folder / "data/cache")
    wait_for_reaper(node.start())
    results.expect("the image is deleted", 404, node.request("GET", IMAGE["deleted"]).status)
    results.expect("the held data", HELD_RESPONSE, read_held_chunk(node, token))
    results.expect("another token is refused", {"status": 403}, read_held_chunk(node, token[::-1]))
    expect_new_image(results, node)
    node.stop()

    # With orphans left alone, only the recorded deletion can remove the data.
    Node(sandbox, fixture, "retained.toml", API__HOLD_TTL="0s", WORKERS__REAPER__ORPHAN_GRACE="1h").start()
    file = node.folder / "data/images" / ID["deleted"]
    results.expect("the data is deleted when the hold ends", True, poll(lambda: not file.exists()))


def take_hold(node, user):
    return node.call("POST", IMAGE["deleted"] + "/glimpse/v1/hold", user=user)["token"]


def record_project_holds(sandbox):
    node = Node(sandbox, "project-holds", "retained.toml", WORKERS__REAPER__ORPHAN_GRACE="1h").start()
    dataset.add_image(node, "deleted", "admin", upload=False, visibility="public")
    node.call("PUT", IMAGE["deleted"] + "/file", HELD_DATA, headers=dataset.OCTET_STREAM)
    tokens = {user: take_hold(node, user) for user in ("alice", "bob")}
    sandbox.release.save("expected/project-holds.json", {"tokens": tokens, "list": node.run_json("hold", "list")})
    node.stop()
    sandbox.release.pack("project-holds")


def check_project_holds(results, sandbox, fixture):
    sandbox.release.unpack(fixture)
    recorded = sandbox.release.load("expected/project-holds.json")
    tokens = recorded["tokens"]
    node = Node(sandbox, fixture, "retained.toml").start()
    results.expect("the list of holds", recorded["list"], node.run_json("hold", "list"))
    results.expect("another project gets its own", False, take_hold(node, "carol") in tokens.values())

    node.call("DELETE", IMAGE["deleted"])
    for user, token in tokens.items():
        results.expect(f"the data that {user} holds", HELD_RESPONSE, read_held_chunk(node, token))
        renewed = node.request("PUT", IMAGE["deleted"] + "/glimpse/v1/hold/lease", headers={"Glimpse-Hold": token})
        results.expect(f"the renewal of {user}'s hold", 200, renewed.status)
    results.expect("`hold end`", {"ended": 3}, node.run_json("hold", "end", ID["deleted"]))
    results.expect("an ended hold is refused", {"status": 403}, read_held_chunk(node, tokens["bob"]))


def record_removed_location(sandbox):
    node = Node(sandbox, "removed-location").start()
    dataset.add_image(node, "plain", "admin")
    node.call("POST", IMAGE["plain"] + "/import", {"method": {"name": "copy-image"}, "stores": ["second"]})
    tasks = IMAGE["plain"] + "/tasks"
    node.wait_for("the copy has ended", lambda: node.call("GET", tasks)["tasks"][0]["status"] == "success")
    node.call("DELETE", f"/v2/stores/second/{ID['plain']}")
    node.stop()
    sandbox.release.pack("removed-location")


def check_removed_location(results, sandbox, fixture):
    sandbox.release.unpack(fixture)
    fast = {"WORKERS__REAPER__INTERVAL": "100ms", "WORKERS__REAPER__SWEEP_INTERVAL": "200ms"}
    node = Node(sandbox, fixture, **fast).start()
    (file,) = node.folder.glob(f"**/second/{ID['plain']}")
    node.wait_for("the reaper has run", lambda: node.admin("/workers/reaper").body[0]["report"]["passes"] >= 10)
    results.expect("the data of the removed location stays", True, file.exists())
    node.stop()

    Node(sandbox, fixture, WORKERS__REAPER__KEEP_DELETED="1s", **fast).start()
    results.expect("the data is deleted when its period has ended", True, poll(lambda: not file.exists()))


def list_quarantined(node):
    """Returns the URLs of the quarantined objects that `glimpse doctor` explains how to recover."""
    report = node.run("doctor", "orphans", "--config", node.config, check=False).stdout
    return sorted(re.findall(r"glimpse store get (\S+-quarantine-\S+) FILE", report))


def record_quarantine(sandbox):
    node = Node(sandbox, "quarantine", "retained.toml").start()
    for name, folder in QUARANTINED.items():
        dataset.add_image(node, name, upload=False)
        # This is what a node finds after its registry has lost an upload.
        upload, file = node.folder / "upload", node.folder / "data" / folder / ID[name]
        upload.write_bytes(DATA[name])
        upload.rename(file)
        node.wait_for(f"the data of image {name} is quarantined", lambda file=file: not file.exists())
    urls = list_quarantined(node)
    node.stop()
    objects = {name: next(url for url in urls if ID[name] in url) for name in QUARANTINED}
    sandbox.release.save("expected/quarantine.json", objects)
    sandbox.release.pack("quarantine")


def check_quarantine(results, sandbox, fixture):
    sandbox.release.unpack(fixture)
    objects = sandbox.release.load("expected/quarantine.json")
    node = Node(sandbox, fixture, "retained.toml").start()
    wait_for_reaper(node)
    results.expect("the quarantined objects", sorted(objects.values()), list_quarantined(node))
    for name, url in objects.items():
        results.expect(f"the status of image {name}", "queued", node.call("GET", IMAGE[name])["status"])
        recovered = sandbox.root / f"{name}.img"
        node.run("store", "get", url, recovered, "--config", node.config)
        node.call("PUT", IMAGE[name] + "/file", recovered.read_bytes(), "alice", dataset.OCTET_STREAM)
        expect_data(results, node, IMAGE[name], DATA[name])
