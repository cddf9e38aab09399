"""Defines the images and other records that the fixtures contain, and creates them on a node.

The checks compare old fixtures with these definitions, so existing names, ids and contents must not change.
"""

import hashlib
import struct
import time
import urllib.parse

from nodes import Node, wait_until
from results import StepError

MIB = 1 << 20
OCTET_STREAM = {"Content-Type": "application/octet-stream"}
RAW = {"disk_format": "raw", "container_format": "bare"}
GLANCE_DIRECT = {"method": {"name": "glance-direct"}}
NAMES = (
    "plain unicode qcow2 sparse queued deactivated staged resumable imported copied pinned "
    "shared community hidden kept deleted late"
).split()
ID = {name: f"8c8fe7e0-0000-4000-8000-{number:012}" for number, name in enumerate(NAMES, 1)}
IMAGE = {name: f"/v2/images/{image_id}" for name, image_id in ID.items()}
NAMESPACE = "/v2/metadefs/namespaces/" + urllib.parse.quote("Glimpse::Größe")
# The number of bytes that the unfinished resumable upload has received.
UPLOAD_OFFSET = MIB + 4321
# The images that `add_plain_images` creates.
PLAIN_NAMES = ("plain", "unicode", "qcow2", "sparse", "queued", "deactivated")
# A cluster is recorded once no image record has changed for this long.
QUIET_SECONDS = 5


def content(seed, size):
    """Returns bytes that compress well, but in which no two blocks of 64 KiB are equal."""
    blocks = (hashlib.sha256(f"{seed} {index}".encode()).digest() * 2048 for index in range(size // 65536 + 1))
    return b"".join(blocks)[:size]


def empty_qcow2():
    """Returns an empty disk of 64 MiB: header, refcount table, refcount block and L1 table."""
    size = 65536
    fields = (b"QFI\xfb", 3, 0, 0, 16, 64 * MIB, 0, 1, 3 * size, size, 1, 0, 0, 0, 0, 0, 4, 104)
    clusters = (struct.pack(">4sIQIIQIIQQIIQQQQII", *fields), struct.pack(">Q", 2 * size), b"\0\1" * 4, b"")
    return b"".join(cluster.ljust(size, b"\0") for cluster in clusters)


SIZES = {
    "plain": 3 * MIB + 17,
    "unicode": 1,
    "deactivated": 70_000,
    "staged": MIB + 5,
    "resumable": 2 * MIB + 99,
    "imported": MIB,
    "copied": MIB + 1,
    "pinned": 2 * MIB + 3,
    "shared": 4096,
    "community": 512,
    "hidden": 513,
    "kept": 100_000,
    "late": MIB - 1,
}
DATA = {name: content(name, size) for name, size in SIZES.items()} | {
    "qcow2": empty_qcow2(),
    "sparse": content("head", MIB) + bytes(2 * MIB) + content("tail", 1000),
}


def add_image(node, key, user="alice", upload=True, headers=None, **fields):
    node.call("POST", "/v2/images", {"id": ID[key], "name": key, **RAW, **fields}, user)
    if upload:
        node.call("PUT", IMAGE[key] + "/file", DATA[key], user, OCTET_STREAM | (headers or {}))


def add_plain_images(node):
    fields = {"min_disk": 10, "min_ram": 512, "os_distro": "debian", "hw_disk_bus": "scsi"}
    add_image(node, "plain", "admin", visibility="public", protected=True, tags=["golden", "stable"], **fields)
    fields = {"ключ": "значение", "empty": "", "lines": "one\ntwo\tthree", "long": "é" * 700, "gone": "x"}
    name = 'Größe 镜像 образ صورة ☃ "q" \\'
    add_image(node, "unicode", name=name, tags=["naïve", "标签", "with space"], visibility="private", **fields)
    patch = [{"op": "remove", "path": "/gone"}, {"op": "replace", "path": "/min_ram", "value": 64}]
    node.call("PATCH", IMAGE["unicode"], patch, "alice")
    add_image(node, "qcow2", disk_format="qcow2")
    add_image(node, "sparse", "bob")
    node.call("POST", "/v2/images", {"id": ID["queued"]}, "bob")
    add_image(node, "deactivated")
    node.call("POST", IMAGE["deactivated"] + "/actions/deactivate")


def stage_image(node, name):
    add_image(node, name, upload=False)
    node.call("PUT", IMAGE[name] + "/stage", DATA[name], "alice", OCTET_STREAM)


def import_staged(node, name):
    node.call("POST", IMAGE[name] + "/import", GLANCE_DIRECT, "alice")
    wait_until("the staged image is active", lambda: node.call("GET", IMAGE[name])["status"] == "active")


def begin_upload(node, name, data, offset):
    """Creates an image, and sends the data before `offset` as the first part of a resumable upload."""
    add_image(node, name, upload=False)
    headers = OCTET_STREAM | {"Upload-Complete": "?0", "Upload-Length": str(len(data))}
    node.call("PUT", IMAGE[name] + "/file", data[:offset], "alice", headers)


def finish_upload(node, name, data, offset):
    headers = {"Upload-Offset": str(offset), "Content-Type": "application/partial-upload", "Upload-Complete": "?1"}
    node.call("PATCH", IMAGE[name] + "/uploads/current", data[offset:], "alice", headers)


def add_transfers(node):
    stage_image(node, "staged")
    stage_image(node, "imported")
    node.call("POST", IMAGE["imported"] + "/import", GLANCE_DIRECT, "alice")
    begin_upload(node, "resumable", DATA["resumable"], UPLOAD_OFFSET)
    add_image(node, "copied")
    node.call("POST", IMAGE["copied"] + "/import", {"method": {"name": "copy-image"}, "stores": ["second"]})
    add_image(node, "pinned", headers={"X-Image-Meta-Store": "second"})
    node.call("PUT", f"/v2/cache/pins/{ID['pinned']}")


def add_shared_and_deleted_images(node):
    add_image(node, "shared", visibility="shared")
    for member in ("bob", "carol", "dave"):
        node.call("POST", IMAGE["shared"] + "/members", {"member": member}, "alice")
    node.call("PUT", IMAGE["shared"] + "/members/bob", {"status": "accepted"}, "bob")
    node.call("PUT", IMAGE["shared"] + "/members/carol", {"status": "rejected"}, "carol")
    add_image(node, "community", "bob", visibility="community")
    add_image(node, "hidden", os_hidden=True)
    add_image(node, "kept")
    add_image(node, "deleted", upload=False)
    for name in ("kept", "deleted"):
        node.call("DELETE", IMAGE[name], user="alice")


def add_metadefs(node):
    quota = {"name": "Quota", "required": ["iops"], "properties": {"iops": {"title": "IOPS", "type": "integer"}}}
    namespace = {
        "namespace": "Glimpse::Größe",
        "display_name": "尺寸",
        "description": "d",
        "visibility": "public",
        "protected": True,
        "resource_type_associations": [{"name": "OS::Glance::Image", "prefix": "hw_"}],
        "properties": {
            "cores": {"title": "Cores", "type": "integer", "minimum": 1, "maximum": 64, "default": 2},
            "bus": {"title": "Bus", "type": "string", "enum": ["scsi", "virtio"]},
        },
        "objects": [quota],
        "tags": [{"name": "früh"}],
    }
    node.call("POST", "/v2/metadefs/namespaces", namespace)
    node.call("POST", "/v2/metadefs/namespaces", {"namespace": "Glimpse::Private", "visibility": "private"})


def list_tasks(node):
    return node.call("GET", "/v2/tasks")["tasks"]


def is_pinned(node):
    cached = node.call("GET", "/v2/cache?detail=true")["cached_images"]
    return any(image["image_id"] == ID["pinned"] and image.get("pinned") for image in cached)


def populate(node):
    add_plain_images(node)
    add_transfers(node)
    add_shared_and_deleted_images(node)
    add_metadefs(node)
    if node.admin("/workers/updater/pause", "POST").status != 200:
        raise StepError("the node refused to pause the updater")
    wait_until("all tasks have succeeded", lambda: all(task["status"] == "success" for task in list_tasks(node)))
    wait_until("the pinned image is cached", lambda: is_pinned(node))


def wait_until_quiet(node):
    last_listing, changed_at = None, 0

    def is_quiet():
        nonlocal last_listing, changed_at
        listing = node.call("GET", "/v2/images?visibility=all")
        if listing != last_listing:
            last_listing, changed_at = listing, time.monotonic()
        return time.monotonic() - changed_at >= QUIET_SECONDS

    wait_until("the image records stop changing", is_quiet)


def add_late_changes(node):
    """Makes the changes that the `killed` fixture has only in its Raft log, not in its tables."""
    add_image(node, "late", tags=["late"])
    node.call("PUT", IMAGE["qcow2"] + "/tags/late", user="alice")
    node.call("DELETE", IMAGE["shared"] + "/members/dave", user="alice")
    node.call("POST", NAMESPACE + "/tags/late")


def simulate_boot(edge, user):
    """Reads small ranges of an image, from which an edge builds a boot set."""
    for chunk in (0, 2, 1):
        headers = {"Range": f"bytes={chunk * MIB}-{chunk * MIB + 511}"}
        edge.call("GET", IMAGE["plain"] + "/file", user=user, headers=headers)


def load_dump(sandbox):
    """Loads the folder `dump` into a new node, and returns that node."""
    node = Node(sandbox, "loaded", AUTH__MODE="none").start()
    node.run("replicate", "load", sandbox.root / "dump", node.url, "--members", "--retry-for", 5)
    node.stop()
    return Node(sandbox, "loaded").start()
