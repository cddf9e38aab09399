"""Records and checks `own-holds`: a restored node with a host's own hold and the result of a qcow2 check."""

import shutil

import dataset
from dataset import DATA, ID, IMAGE
from fixture_restores import restore_in_place
from nodes import Node

OWN_TOKEN, LOST_TOKEN = "a" * 64, "b" * 64
QCOW2_CHECK = IMAGE["qcow2"] + "/glimpse/v1/qcow2"


def request_hold(node, method, name, rest, token):
    return node.request(method, IMAGE[name] + "/glimpse/v1/hold" + rest, user="bob", headers={"Glimpse-Hold": token})


def add_checked_qcow2(node):
    dataset.add_image(node, "qcow2", disk_format="qcow2")
    node.wait_for("the image has passed its check", lambda: node.call("GET", QCOW2_CHECK)["state"] == "passed")


def record_own_holds(sandbox):
    node = Node(sandbox, "own-holds", "retained.toml").start()
    for name in ("plain", "shared"):
        dataset.add_image(node, name, "admin", visibility="public")
    node.call("POST", IMAGE["plain"] + "/glimpse/v1/hold", user="bob", headers={"Glimpse-Hold": OWN_TOKEN})
    add_checked_qcow2(node)

    node.run_json("backup", sandbox.root / "saved")
    node.stop()
    restore_in_place(node, sandbox.root / "saved")
    node.start().run_json("restore", "--confirm")
    node.stop()
    sandbox.release.pack("own-holds")


def check_own_holds(results, sandbox, fixture):
    sandbox.release.unpack(fixture)
    node = Node(sandbox, fixture, "retained.toml")
    # Only the record can now supply the result of the check.
    shutil.rmtree(node.folder / "data/cache", ignore_errors=True)
    file = node.folder / "data/images" / ID["qcow2"]
    size = file.stat().st_size
    file.unlink()
    file.write_bytes(bytes(size))
    results.expect("the check of the qcow2 image", {"state": "passed"}, node.start().request("GET", QCOW2_CHECK).body)

    # This needs both the time of the restore and the record that holds are in use. A new hold would write the latter.
    digest = node.request("GET", IMAGE["shared"] + "/glimpse/v1/manifest").headers["ETag"].strip('"')
    node.call("DELETE", IMAGE["shared"])
    again = request_hold(node, "POST", "shared", f"?manifest={digest}&size={len(DATA['shared'])}", LOST_TOKEN)
    results.expect("a lost hold is taken again after a deletion", 200, again.status)

    projects = {held["image"]: held["projects"] for held in node.run_json("hold", "list")}
    results.expect("the project of the own hold", ["bob"], projects.get(ID["plain"]))
    shared = node.call("POST", IMAGE["plain"] + "/glimpse/v1/hold", user="bob")["token"]
    results.expect("the project's other callers get another token", False, shared == OWN_TOKEN)
    statuses = [request_hold(node, method, "plain", "/lease", OWN_TOKEN).status for method in ("PUT", "DELETE", "PUT")]
    results.expect("the own hold is renewed until it is released", [200, 204, 403], statuses)
