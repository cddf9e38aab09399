"""Records and checks `boots`: a node with reported and inherited boots, and a lazy image with single blocks."""

import shutil

import dataset
import ports
from dataset import MIB
from fixture_nova import nova_host, upstream_node
from nodes import poll
from queries import sha256
from results import StepError
from state_files import OTHER_BOOT_ID, current_boot_id

PARENT, CHILD = (f"b0075000-0000-4000-8000-{number:012}" for number in (1, 2))
DATA = dataset.content("boots", 6 * MIB)
BLOCK = 64 * 1024
# In parts of 16 KiB: the second block of chunk 4, and then the third block of chunk 2.
FINISHED_BOOT = [260, 4, -128, 4]
BLOCK_MASKS = {2: 0b100, 4: 0b10}


def boot_set_path(image_id):
    return f"/v2/images/{image_id}/glimpse/v1/bootset?form=ranges"


def add_image(upstream, image_id, **fields):
    upstream.call("POST", "/v2/images", {"id": image_id, "visibility": "public", **dataset.RAW, **fields})
    upstream.call("PUT", f"/v2/images/{image_id}/file", DATA, headers=dataset.OCTET_STREAM)


def inherited_boot(upstream):
    return upstream.call("GET", boot_set_path(CHILD))["provisional"]


def record_boots(sandbox):
    upstream = upstream_node(sandbox).start()
    add_image(upstream, PARENT, name="lazy")
    upstream.call("POST", boot_set_path(PARENT), {"ranges": FINISHED_BOOT})
    add_image(upstream, CHILD, name="snapshot", base_image_ref=PARENT)
    upstream.wait_for("the snapshot inherits the boot", lambda: inherited_boot(upstream) == FINISHED_BOOT)

    # The first open makes the edge fetch the blocks of the boot set, but not their chunks.
    host = nova_host(sandbox)
    host.instances.mkdir(mode=0o755)
    with host.mounted():
        host.edge.start().wait_for("Nova finds the image", host.entry(PARENT).exists)
        host.add_disk(PARENT)
        host.read_chunks(PARENT, [0])
        host.edge.wait_for("the edge has the boot set", lambda: host.listed_blocks(PARENT) == BLOCK_MASKS)
        host.edge.stop()
    upstream.stop()

    if (chunks := host.listed_chunks(PARENT)) != [0]:
        raise StepError(f"the image has the chunks {chunks} instead of only the first")
    host.set_boot_id(OTHER_BOOT_ID)
    sandbox.release.pack("boots", "nova")


def expect_blocks_offline(results, host, is_rebooted):
    """Without the upstream and the chunk cache, only the recorded files can supply a block. A reboot voids them."""
    host.edge.start().wait_for("the edge has looked at its files", host.states)
    host.read_chunks(PARENT, [0])
    results.expect("the block map", {} if is_rebooted else BLOCK_MASKS, host.listed_blocks(PARENT))
    if not is_rebooted:
        block = host.read_chunks(PARENT, [4], BLOCK_MASKS[4])[0][BLOCK : 2 * BLOCK]
        results.expect("a present block", sha256(DATA[4 * MIB + BLOCK :][:BLOCK]), sha256(block))


def check_boots(results, sandbox, fixture):
    sandbox.release.unpack("boots")
    is_rebooted = fixture == "boots-rebooted"
    host = nova_host(sandbox, EDGE__NOVA__COMPLETION_DELAY="0s")
    host.set_boot_id(OTHER_BOOT_ID if is_rebooted else current_boot_id())
    shutil.rmtree(host.edge.folder / "data/cache")
    with ports.bind(ports.UPSTREAM_PORT):
        expect_blocks_offline(results, host, is_rebooted)

    # Only the record can now supply the inherited boot.
    upstream = upstream_node(sandbox)
    shutil.rmtree(upstream.folder / "data/cache", ignore_errors=True)
    file = upstream.folder / "data/images" / CHILD
    file.unlink()
    file.write_bytes(bytes(len(DATA)))
    results.expect("the inherited boot", FINISHED_BOOT, inherited_boot(upstream.start()))
    results.expect("the finished boots", [FINISHED_BOOT], upstream.call("GET", boot_set_path(PARENT))["exact"])

    data = host.entry(PARENT).read_bytes() if poll(lambda: host.has_file(PARENT)) else b""
    results.expect("the completed image", sha256(DATA), sha256(data))
