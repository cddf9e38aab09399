"""Records and checks `nova`: an edge with its files in Nova's image cache, and its upstream.

Recording needs FUSE. Checking does not, because it asks the edge for chunks on the socket that the mount uses.
"""

import shutil
import time

import dataset
import ports
from dataset import MIB
from nodes import Node, poll
from nova_host import OLD_AGE_SECONDS, NovaHost, make_old
from queries import sha256
from results import StepError
from state_files import OTHER_BOOT_ID, current_boot_id

# No guest has opened `offered`. `deleted` is half-filled like `half`, but only a hold keeps it on the upstream.
NAMES = ("seeded", "completed", "half", "deleted", "offered")
ID = {name: f"a56125f0-0000-4000-8000-{number:012}" for number, name in enumerate(NAMES, 1)}
# Each image has six chunks, of which the second is zeros and the last is short.
DATA = {name: dataset.content(name, MIB) + bytes(MIB) + dataset.content(f"{name} tail", 3 * MIB + 9) for name in NAMES}
FINISHED, HALF_FILLED = ("seeded", "completed"), ("half", "deleted")
PRESENT_CHUNKS = [0, 1, 3]


def upstream_node(sandbox):
    return Node(sandbox, "nova/upstream", "nova-upstream.toml", port=ports.UPSTREAM_PORT)


def nova_host(sandbox, **settings):
    instances = sandbox.root / "nova/instances"
    edge = Node(sandbox, "nova/edge", "nova.toml", EDGE__NOVA__INSTANCES_PATH=str(instances), **settings)
    return NovaHost(edge, instances)


def wait_for_states(host, **states):
    expected = {ID[name]: state for name, state in states.items()}
    host.edge.wait_for(f"the images have the states {states}", lambda: expected.items() <= host.states().items())


def add_images(upstream, *names):
    for name in names:
        upstream.call("POST", "/v2/images", {"id": ID[name], "name": name, "visibility": "public", **dataset.RAW})
        upstream.call("PUT", f"/v2/images/{ID[name]}/file", DATA[name], headers=dataset.OCTET_STREAM)


def record_nova(sandbox):
    upstream = upstream_node(sandbox).start()
    add_images(upstream, *NAMES)
    eager, host = nova_host(sandbox, EDGE__NOVA__COMPLETION_DELAY="0s"), nova_host(sandbox)
    host.instances.mkdir(mode=0o755)
    with host.mounted():
        eager.edge.start()
        wait_for_states(eager, **dict.fromkeys(NAMES, "lazy") | {"seeded": "seeded"})
        # The first lookup makes an image's files.
        for name in NAMES:
            eager.edge.wait_for(f"Nova finds {name}", eager.entry(ID[name]).exists)
        eager.read_chunks(ID["completed"], [0])
        wait_for_states(eager, completed="complete")
        eager.edge.stop()

        host.edge.start()
        for name in HALF_FILLED:
            host.begin_boot(ID[name])
        host.wait_for_hold(ID["deleted"])
        upstream.call("DELETE", f"/v2/images/{ID['deleted']}")
        wait_for_states(host, half="filling", deleted="withdrawn")
        host.edge.stop()
    upstream.stop()
    if any(host.listed_chunks(ID[name]) != PRESENT_CHUNKS for name in HALF_FILLED):
        raise StepError(f"the half-filled images do not have exactly the chunks {PRESENT_CHUNKS}")
    # The checks set the boot ID, so the fixture need not name a boot of this machine.
    host.set_boot_id(OTHER_BOOT_ID)
    sandbox.release.pack("nova")


def expect_entry(results, host, name):
    data = host.entry(ID[name]).read_bytes() if host.has_file(ID[name]) else b""
    results.expect(f"the file of image {name} in Nova's cache", sha256(DATA[name]), sha256(data))


def expect_present_chunks(results, host, image_id, data):
    expected = [sha256(data[index * MIB :][:MIB]) for index in PRESENT_CHUNKS]
    chunks = host.read_chunks(image_id, PRESENT_CHUNKS)
    results.expect(f"the present chunks of image {image_id}", expected, [sha256(chunk) for chunk in chunks])
    results.expect(f"the chunk map of image {image_id}", PRESENT_CHUNKS, host.listed_chunks(image_id))
    target = f"../.glimpse/view/{host.backing_file(image_id).name}"
    results.expect(f"the link to image {image_id}", target, str(host.entry(image_id).readlink()))


def expect_offline_reads(results, host):
    """Without the upstream and the chunk cache, only the recorded files can supply the data."""
    host.edge.wait_for("the edge has looked at its files", host.states)
    states = {ID["seeded"]: "seeded", ID["completed"]: "complete"}
    results.expect("the states of the finished images", states, host.states())
    for name in FINISHED:
        expect_entry(results, host, name)
    last = host.read_chunks(ID["completed"], [5])
    results.expect("a guest can still read the completed image", [DATA["completed"][5 * MIB :]], last)
    for name in HALF_FILLED:
        expect_present_chunks(results, host, ID[name], DATA[name])


def expect_original_files(results, host, originals):
    for name, original in originals.items():
        expect_entry(results, host, name)
        is_entry = host.has_file(ID[name]) and original.samefile(host.entry(ID[name]))
        results.expect(f"image {name} keeps its file", True, is_entry)


def expect_removal_when_unused(results, host, upstream, image_id, old_files):
    """Deletes the instance of a completed lazy image, and lets a month pass for `old_files` while the edge is down."""
    host.edge.stop()
    host.remove_disk(image_id)
    for file in old_files:
        make_old(file)

    upstream.stop()
    host.start()
    host.edge.wait_for("the edge reports its failed listing", lambda: "cannot list" in str(host.report()["problems"]))
    state = host.states().get(image_id)
    results.expect(f"the old, unused image {image_id} stays without the upstream", "complete", state)

    upstream.start()
    is_removed = poll(lambda: not host.has_data(image_id))
    results.expect(f"the old, unused image {image_id} gives its space back", True, is_removed)


def check_host(results, sandbox, boot_id):
    sandbox.release.unpack("nova")
    host = nova_host(sandbox, EDGE__NOVA__COMPLETION_DELAY="0s")
    host.set_boot_id(boot_id)
    shutil.rmtree(host.edge.folder / "data/cache")
    # A running guest has its file open, so the edge must keep that file and not make another.
    originals = {name: sandbox.root / f"{name}.original" for name in NAMES}
    for name, original in originals.items():
        original.hardlink_to(host.entry(ID[name]) if name in FINISHED else host.backing_file(ID[name]))
        make_old(original)
    # The half-filled images have their disks in the fixture. No disk uses `seeded` or `offered`.
    host.add_disk(ID["completed"])
    with ports.bind(ports.UPSTREAM_PORT):
        host.edge.start()
        expect_offline_reads(results, host)

    upstream = upstream_node(sandbox).start()
    host.read_chunks(ID["offered"], [4])
    poll(lambda: all(host.has_file(ID[name]) for name in NAMES))
    expect_original_files(results, host, originals)

    # `offered` is unused too, but was completed only now.
    old_files = [original for name, original in originals.items() if name != "offered"]
    expect_removal_when_unused(results, host, upstream, ID["completed"], old_files)
    del originals["completed"]
    expect_original_files(results, host, originals)
    is_fresh = poll(lambda: time.time() - originals["seeded"].stat().st_mtime < OLD_AGE_SECONDS / 2)
    results.expect("the seeded file gets a new date, so that Nova keeps it", True, is_fresh)


def check_nova(results, sandbox, _):
    """The edge is upgraded while the host keeps running, so the chunk maps are valid."""
    check_host(results, sandbox, current_boot_id())


def check_nova_rebooted(results, sandbox, _):
    """After a reboot the chunk maps are void, and the edge must recognize the chunks by their saved digests."""
    check_host(results, sandbox, OTHER_BOOT_ID)
