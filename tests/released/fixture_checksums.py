"""Records and checks `checksums` and `digests`: nodes with one finished and two unfinished imports.

An import of the first expects one checksum, and one of the second expects several.
"""

import hashlib

import dataset
import ports
from dataset import IMAGE
from expectations import expect_data, expect_responses
from mock_http import MIRROR_SETTINGS, MIRROR_URL, mirror, serve
from nodes import Node
from queries import observe_all, sha256

DATA = dataset.content("download", 70_000)
FINISHED, MATCHING, MISMATCHING = "imported", "plain", "queued"
CHECKSUMS = {
    FINISHED: f"sha256:{sha256(DATA)}",
    MATCHING: hashlib.sha512(DATA).hexdigest(),
    MISMATCHING: f"sha256:{sha256(b'other data')}",
}
MD5 = hashlib.md5(DATA).hexdigest()
# The keys that each import adds to its method. In `digests`, only the task's list `checksums` shows the mismatch.
METHOD_KEYS = {
    "checksums": {name: {"checksum": checksum} for name, checksum in CHECKSUMS.items()},
    "digests": {
        FINISHED: {"sha256": sha256(DATA), "md5": MD5},
        MATCHING: {"checksum": CHECKSUMS[MATCHING], "md5": MD5},
        MISMATCHING: {"checksum": CHECKSUMS[MATCHING], "md5": MD5[::-1]},
    },
}


def request_import(node, fixture, name):
    dataset.add_image(node, name, upload=False)
    method = {"name": "web-download", "uri": f"{MIRROR_URL}/{name}"} | METHOD_KEYS[fixture][name]
    node.call("POST", IMAGE[name] + "/import", {"method": method}, "alice")


def wait_for_task(node, name):
    def task():
        return node.call("GET", IMAGE[name] + "/tasks")["tasks"][0]

    node.wait_for(f"the import of image {name} has ended", lambda: task()["status"] in ("success", "failure"))
    return task()


def record_checksums(sandbox, fixture="checksums"):
    node = Node(sandbox, fixture, **MIRROR_SETTINGS).start()
    with mirror({FINISHED: DATA}):
        request_import(node, fixture, FINISHED)
        wait_for_task(node, FINISHED)
    queries = [f"alice GET {IMAGE[FINISHED]}{suffix}" for suffix in ("", "/tasks", "/file")]
    sandbox.release.save(f"expected/{fixture}.json", observe_all(node, queries))

    requested = set()

    def throttle(request):
        requested.add(request.path)
        return 503, {"Retry-After": "300"}, b""

    with serve(throttle, ports.MIRROR_PORT):
        request_import(node, fixture, MATCHING)
        request_import(node, fixture, MISMATCHING)
        node.wait_for("both imports wait for the mirror", lambda: len(requested) == 2)
        node.kill()
    sandbox.release.pack(fixture)


def record_digests(sandbox):
    record_checksums(sandbox, "digests")


def check_checksums(results, sandbox, fixture):
    sandbox.release.unpack(fixture)
    with mirror(dict.fromkeys(CHECKSUMS, DATA)):
        node = Node(sandbox, fixture, **MIRROR_SETTINGS).start()
        matching, mismatching = (wait_for_task(node, name) for name in (MATCHING, MISMATCHING))
    expect_responses(results, node, fixture)

    results.expect(f"the import with the right checksum ({matching['message']})", "success", matching["status"])
    verified = {"os_glance_verified_checksum": CHECKSUMS[MATCHING]}
    results.expect("its image", verified, node.call("GET", IMAGE[MATCHING]))
    expect_data(results, node, IMAGE[MATCHING], DATA)

    results.expect("the import with the wrong checksum", "failure", mismatching["status"])
    results.expect(f"its message names the hash ({mismatching['message']})", True, "hash" in mismatching["message"])
    results.expect("its image", {"status": "queued"}, node.call("GET", IMAGE[MISMATCHING]))
