"""Records and checks `swift`: a node, and an image with nested manifests that it stored in a real Swift."""

import shutil

import dataset
from dataset import DATA, ID, IMAGE, MIB
from expectations import expect_responses
from mock_http import serve
from mock_swift import AUTH_PATH, KEY, USER, SwiftReplay, save_container
from nodes import Node, poll
from ports import SWIFT_PORT
from queries import observe_all
from results import StepError

DOWNLOAD = f"admin GET {IMAGE['plain']}/file"
QUERIES = [f"admin GET {IMAGE['plain']}", f"{DOWNLOAD} bytes={2 * MIB - 5}-{2 * MIB + 5}", DOWNLOAD]


def swift_node(sandbox, url, **settings):
    """Returns a node that stores the image `plain` as four segments below two nested manifests."""
    login = f'auth_url = "{url}{AUTH_PATH}", auth_version = 1, user = "{USER}", key = "{KEY}"'
    swift = f"{{{login}, create_container = true, max_manifest_segments = 2}}"
    store = f'{{name = "swift", type = "swift", part_size = "1MiB", cache = "none", swift = {swift}}}'
    return Node(sandbox, "swift/node", "retained.toml", STORES=f"[{store}]", **settings)


def start_real_swift(sandbox):
    sandbox.start_server("swift", SWIFT_PORT=str(SWIFT_PORT))
    return f"http://127.0.0.1:{SWIFT_PORT}"


def record_swift(sandbox):
    # With the short grace of the configuration, the reaper could remove the chunk manifest of the running upload.
    node = swift_node(sandbox, start_real_swift(sandbox), WORKERS__REAPER__ORPHAN_GRACE="1h").start()
    dataset.add_image(node, "plain")
    sandbox.release.save("expected/swift.json", observe_all(node, QUERIES))
    node.stop()
    folder = sandbox.root / "swift/objects"
    save_container(SWIFT_PORT, folder)
    if not any(part.get("sub_slo") for part in SwiftReplay(folder).objects[ID["plain"]].get("manifest", ())):
        raise StepError("the image has no nested manifests")
    sandbox.release.pack("swift")


def add_abandoned_segment(swift, segment):
    """Copies a segment to a name that a failed upload of a deleted image would have left, and returns that name."""
    name, saved = f"{ID['deleted']}.{'0' * 16}-00001", swift.objects[segment]
    shutil.copyfile(swift.folder / segment, swift.folder / name)
    swift.objects[name] = saved | {"entry": saved["entry"] | {"name": name}}
    return name


def check_swift(results, sandbox, fixture):
    sandbox.release.unpack(fixture)
    swift = SwiftReplay(sandbox.root / "swift/objects")
    names = sorted(swift.objects)
    segments = [name for name in names if "manifest" not in swift.objects[name]]
    url = sandbox.stack.enter_context(serve(swift.respond))
    node = swift_node(sandbox, url).start()

    dataset.add_image(node, "deleted", upload=False)
    node.call("DELETE", IMAGE["deleted"])
    abandoned = add_abandoned_segment(swift, segments[0])
    poll(lambda: abandoned not in swift.objects)
    results.expect("the reaper removes only an abandoned segment", names, sorted(swift.objects))
    node.stop()

    # With orphans left alone, only the deletion below can remove the segments.
    node = swift_node(sandbox, url, WORKERS__REAPER__ORPHAN_GRACE="1h").start()
    expect_responses(results, node, fixture)

    # The node fetches the manifests in the background. Until then, it reads through the outer manifest.
    def read_from_last_segment():
        node.call("DELETE", "/v2/cache")
        data = node.call("GET", IMAGE["plain"] + "/file", headers={"Range": f"bytes={3 * MIB}-"})
        return segments[-1] in swift.read_names and data

    results.expect("a range that is read from its segment", DATA["plain"][3 * MIB :], poll(read_from_last_segment))

    node.call("DELETE", IMAGE["plain"])
    poll(lambda: not swift.objects)
    results.expect("the objects that a deletion leaves", [], sorted(swift.objects))
