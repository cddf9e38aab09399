"""Records and checks `raw-copies`: a node, and a real Ceph's pool with qcow2 images, their raw copies and clones."""

import shutil
import subprocess

import dataset
from ceph_pool import CephPool
from dataset import MIB
from expectations import expect_responses
from nodes import Node, poll
from queries import observe_all, sha256
from results import StepError

# The first image has a raw copy with a clone. The second is deleted, but a clone keeps its raw copy. The third has an
# internal snapshot, so it is not raw under /raw.
COPIED, DELETED, REFUSED = (f"3c8431c5-0000-4000-8000-{number:012}" for number in (1, 2, 3))
# The hole spans a whole RADOS object of 8 MiB, which a raw copy leaves out.
DISKS = {
    COPIED: dataset.content("copied", MIB) + bytes(16 * MIB) + dataset.content("end", 64 * 1024 + 512),
    DELETED: dataset.content("deleted", MIB),
    REFUSED: dataset.content("refused", MIB),
}
# Ceph refuses to remove the parent of a clone of format 1. That of a clone of format 2 moves to the trash.
CLONE_FORMATS = {COPIED: "2", DELETED: "1"}
QUERIES = [
    f"alice GET /raw/v2/images/{COPIED}",
    f"alice GET /raw/v2/images/{REFUSED}",
    f"alice GET /v2/images/{COPIED}",
    f"alice GET /raw/v2/images/{COPIED}/file",
    f"alice GET /raw/v2/images/{COPIED}/file bytes={MIB - 5}-{17 * MIB + 5}",
    f"alice GET /raw/v2/images/{REFUSED}/file",
    f"alice GET /v2/images/{COPIED}/file",
]
LOCAL_STORE = '{name = "local", default = true}'


def ceph_node(sandbox, pool):
    # With the short grace of the configuration, the reaper could remove the chunk manifest of a running upload.
    stores = f"[{LOCAL_STORE}, {pool.store()}]"
    return Node(sandbox, "raw-copies/node", "retained.toml", STORES=stores, WORKERS__REAPER__ORPHAN_GRACE="1h")


def upload_to_ceph(node, image_id):
    raw, qcow2 = node.sandbox.root / "disk.raw", node.sandbox.root / "disk.qcow2"
    raw.write_bytes(DISKS[image_id])
    subprocess.run(["qemu-img", "convert", "-f", "raw", "-O", "qcow2", raw, qcow2], check=True)
    if image_id == REFUSED:
        subprocess.run(["qemu-img", "snapshot", "-c", "internal", qcow2], check=True)

    node.call("POST", "/v2/images", {"id": image_id, **dataset.RAW, "disk_format": "qcow2"}, "alice")
    headers = dataset.OCTET_STREAM | {"X-Image-Meta-Store": "ceph"}
    node.call("PUT", f"/v2/images/{image_id}/file", qcow2.read_bytes(), "alice", headers)


def copy_urls(node, image_id):
    """Asks for the image's locations as Nova and Cinder do, which makes a raw copy if there is none."""
    locations = node.call("GET", f"/raw/v2/images/{image_id}/locations", headers={"X-Roles": "service"})
    return [location["url"] for location in locations]


def rbd_name(url):
    return url.split("/")[-2]


def copy_usage(node):
    return node.admin("/usage").body.get("raw_copies", {})


def images_not_cloned(node):
    report = str(node.admin("/doctor/clones", "POST").body)
    return [image_id for image_id in DISKS if image_id in report]


def run_copier(node):
    """Has the worker audit every copy and remove those that it may. Returns its findings."""

    def report():
        return node.admin("/workers/raw-copier").body[0]["report"]

    # A pass only plans the jobs. A later one that leaves nothing to do shows that they have ended.
    node.admin("/workers/raw-copier/run", "POST")
    passes = report()["passes"]
    node.wait_for("the raw copier has no jobs", lambda: (now := report())["passes"] > passes + 1 and not now["backlog"])
    return report()["findings"]


def record_raw_copies(sandbox):
    pool = CephPool(sandbox)
    node = ceph_node(sandbox, pool).start()
    for image_id in DISKS:
        upload_to_ceph(node, image_id)
    urls = {}
    for image_id, clone_format in CLONE_FORMATS.items():
        [urls[image_id]] = copy_urls(node, image_id)
        parent = f"images/{rbd_name(urls[image_id])}@snap"
        pool.run("rbd", "clone", parent, f"images/clone-{image_id}", "--rbd-default-clone-format", clone_format)

    node.call("DELETE", f"/v2/images/{DELETED}")
    node.wait_for("the deleted image has left the pool", lambda: DELETED not in pool.image_names())
    if findings := run_copier(node):
        raise StepError(f"the raw copier reports {findings}")

    responses = observe_all(node, QUERIES)
    if responses[QUERIES[3]].get("sha256") != sha256(DISKS[COPIED]):
        raise StepError("the download under /raw differs from the disk")
    formats = [responses[query]["json"]["disk_format"] for query in QUERIES[:2]]
    usage = copy_usage(node)["ceph"]
    if formats != ["raw", "qcow2"] or usage["copies"] != len(urls):
        raise StepError(f"the images have the formats {formats} under /raw, and the copies are {usage}")
    sandbox.release.save("expected/raw-copies.json", responses)
    sandbox.release.save("expected/raw-copies-pool.json", {"urls": urls, "usage": usage, "names": pool.image_names()})

    node.stop()
    pool.save(sandbox.root / "raw-copies/pool")
    sandbox.release.pack("raw-copies")


def unpack_without_cache(sandbox):
    sandbox.release.unpack("raw-copies")
    shutil.rmtree(sandbox.root / "raw-copies/node/data/cache")
    return sandbox.release.load("expected/raw-copies-pool.json")


def check_raw_copies(results, sandbox, fixture):
    """Without Ceph the node cannot examine an image again, so only its records can say which one is raw."""
    recorded = unpack_without_cache(sandbox)
    node = Node(sandbox, "raw-copies/node", "retained.toml").start()
    expect_responses(results, node, fixture, lambda query: "/file" not in query)
    results.expect("the raw copies in the usage report", [recorded["usage"]], list(copy_usage(node).values()))


def check_raw_copies_in_ceph(results, sandbox):
    recorded = unpack_without_cache(sandbox)
    pool = CephPool(sandbox)
    pool.restore(sandbox.root / "raw-copies/pool")
    node = ceph_node(sandbox, pool).start()
    copies = {image_id: rbd_name(url) for image_id, url in recorded["urls"].items()}

    results.expect("the location of the raw copy", [recorded["urls"][COPIED]], copy_urls(node, COPIED))
    expect_responses(results, node, "raw-copies")
    results.expect("the findings of the raw copier", [], run_copier(node))
    results.expect("the location after an audit", [recorded["urls"][COPIED]], copy_urls(node, COPIED))
    results.expect("the RBD images, of which none is new or gone", recorded["names"], pool.image_names())
    results.expect("the raw copies in the usage report", {"ceph": recorded["usage"]}, copy_usage(node))
    results.expect("the data of the raw copy", sha256(DISKS[COPIED]), sha256(pool.read(f"{copies[COPIED]}@snap")))
    listed = node.call("GET", f"/v2/images?os_glance_last_use=show&id={COPIED}")["images"]
    results.expect("the clone counts as a use", [{"os_glance_has_clones": True}], listed)
    # The queries have downloaded both images whole under /raw.
    results.expect("the images that are not cloned", [COPIED, REFUSED], images_not_cloned(node))

    node.call("DELETE", f"/v2/images/{COPIED}")
    is_removed = poll(lambda: {COPIED, copies[COPIED]}.isdisjoint(pool.image_names()))
    results.expect("a deletion removes the image and its raw copy", True, is_removed)
    for image_id in copies:
        clone = pool.read(f"clone-{image_id}")
        results.expect(f"the clone of deleted image {image_id}", sha256(DISKS[image_id]), sha256(clone))

    pool.run("rbd", "rm", f"images/clone-{DELETED}")
    node.admin("/workers/raw-copier/run", "POST")
    results.expect("no raw copy is recorded once that clone is gone", True, poll(lambda: not copy_usage(node)))
    results.expect("the RBD images that are left", [REFUSED, f"clone-{COPIED}"], pool.image_names())
