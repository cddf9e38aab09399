"""Records and checks `qcow2`: an edge with half-filled raw disks of lazy qcow2 images, and its upstream."""

import hashlib
import shutil
import subprocess

import dataset
import ports
from dataset import MIB
from fixture_nova import PRESENT_CHUNKS, expect_present_chunks, expect_removal_when_unused, nova_host, upstream_node
from nodes import poll
from nova_host import make_old
from queries import sha256
from results import StepError
from state_files import OTHER_BOOT_ID, current_boot_id

UNCOMPRESSED, COMPRESSED = (f"8cb8618e-0000-4000-8000-{number:012}" for number in (1, 2))
# QEMU's deflate does not find these repetitions, but xz does. The compressed image therefore spans several chunks, so
# that the edge can fetch a part of it, and the fixture stays small.
NOISE = (hashlib.shake_256(b"noise").digest(4096) * 16)[: 62 * 1024]
CLUSTERS = b"".join(NOISE + (bytes(index) + b"\1").ljust(2048, b"\0") for index in range(80))
# Each disk has six chunks, of which the second is zeros and the last is short.
DISKS = {
    image_id: data[:MIB] + bytes(MIB) + data[MIB : 4 * MIB + 512]
    for image_id, data in ((UNCOMPRESSED, dataset.content("disk", 5 * MIB)), (COMPRESSED, CLUSTERS))
}


def upload_as_qcow2(upstream, image_id, *options):
    raw, qcow2 = upstream.sandbox.root / "disk.raw", upstream.sandbox.root / "disk.qcow2"
    raw.write_bytes(DISKS[image_id])
    subprocess.run(["qemu-img", "convert", "-f", "raw", "-O", "qcow2", *options, raw, qcow2], check=True)
    fields = {"id": image_id, "name": "lazy", "visibility": "public", **dataset.RAW, "disk_format": "qcow2"}
    upstream.call("POST", "/v2/images", fields)
    upstream.call("PUT", f"/v2/images/{image_id}/file", qcow2.read_bytes(), headers=dataset.OCTET_STREAM)


def record_qcow2(sandbox):
    upstream = upstream_node(sandbox).start()
    upload_as_qcow2(upstream, UNCOMPRESSED)
    upload_as_qcow2(upstream, COMPRESSED, "-c")
    host = nova_host(sandbox)
    host.instances.mkdir(mode=0o755)
    with host.mounted():
        host.edge.start().wait_for("the images are offered", lambda: host.states() == dict.fromkeys(DISKS, "lazy"))
        for image_id in DISKS:
            host.begin_boot(image_id)
        host.edge.stop()
    upstream.stop()

    for image_id in DISKS:
        if (chunks := host.listed_chunks(image_id)) != PRESENT_CHUNKS:
            raise StepError(f"image {image_id} has the chunks {chunks} instead of {PRESENT_CHUNKS}")
    host.set_boot_id(OTHER_BOOT_ID)
    sandbox.release.pack("qcow2", "nova")


def check_qcow2(results, sandbox, fixture):
    """After a reboot the chunk maps are void, and only the translation files have the digests of the raw chunks."""
    sandbox.release.unpack("qcow2")
    host = nova_host(sandbox, EDGE__NOVA__COMPLETION_DELAY="0s")
    host.set_boot_id(OTHER_BOOT_ID if fixture == "qcow2-rebooted" else current_boot_id())
    shutil.rmtree(host.edge.folder / "data/cache")
    # These links stand for the files that running guests have open.
    for image_id in DISKS:
        (sandbox.root / image_id).hardlink_to(host.backing_file(image_id))
        make_old(sandbox.root / image_id)
    with ports.bind(ports.UPSTREAM_PORT):
        host.edge.start().wait_for("the edge has looked at its files", host.states)
        for image_id, disk in DISKS.items():
            expect_present_chunks(results, host, image_id, disk)

    upstream = upstream_node(sandbox).start()
    poll(lambda: all(map(host.has_file, DISKS)))
    for image_id, disk in DISKS.items():
        original = sandbox.root / image_id
        results.expect(f"the raw disk of image {image_id}", sha256(disk), sha256(original.read_bytes()))
        is_entry = host.has_file(image_id) and original.samefile(host.entry(image_id))
        results.expect(f"that disk is the file of image {image_id} in Nova's cache", True, is_entry)

    expect_removal_when_unused(results, host, upstream, UNCOMPRESSED, [sandbox.root / image_id for image_id in DISKS])
    results.expect("the old image that a disk still uses stays", True, host.has_file(COMPRESSED))
