"""Records and checks `sparse`: a node with holes in a staged file and in the data of an open upload."""

import dataset
from dataset import IMAGE, MIB, OCTET_STREAM
from expectations import expect_data
from nodes import Node
from results import StepError

# The open upload and the staged file both end in a hole.
DISK = (dataset.content("sparse", 65536) + bytes(4 * MIB - 65536)) * 2
UPLOAD_OFFSET = 7 * MIB


def record_sparse(sandbox):
    node = Node(sandbox, "sparse").start()
    dataset.add_image(node, "staged", upload=False)
    node.call("PUT", IMAGE["staged"] + "/stage", DISK, "alice", OCTET_STREAM)
    dataset.begin_upload(node, "resumable", DISK, UPLOAD_OFFSET)
    node.stop()

    files = [path.stat() for path in (node.folder / "data/staging").rglob("*")]
    if sum(file.st_size >= UPLOAD_OFFSET and file.st_blocks * 512 < MIB for file in files) != 2:
        raise StepError("staging does not have two files with holes")
    sandbox.release.pack("sparse")


def check_sparse(results, sandbox, fixture):
    sandbox.release.unpack(fixture)
    # With their holes, the two recorded files would exceed this limit.
    node = Node(sandbox, fixture, IMPORT__STAGING_SIZE="14MiB").start()
    dataset.add_image(node, "late", "bob", upload=False)
    staged = node.request("PUT", IMAGE["late"] + "/stage", dataset.DATA["late"], "bob", OCTET_STREAM)
    results.expect("the holes leave room in staging", 204, staged.status)

    dataset.finish_upload(node, "resumable", DISK, UPLOAD_OFFSET)
    expect_data(results, node, IMAGE["resumable"], DISK)

    dataset.import_staged(node, "staged")
    expect_data(results, node, IMAGE["staged"], DISK)
