"""Records and checks `shared-manifests`: what an unconnected node tells the others about the data of its images."""

import hashlib
import shutil

import dataset
from dataset import ID, IMAGE, MIB, OCTET_STREAM
from fixture_database import data_file, database_node, migrate, open_database, read_records
from results import StepError

# The database gets only the manifests of images of more than 8 MiB.
LARGE_DATA = dataset.content("large", 9 * MIB)
GLANCE_DATA = dataset.content("from Glance", 3 * MIB)


def with_wrong_end(data):
    return data[:-1] + bytes([data[-1] ^ 1])


def get_range(node, name, byte_range):
    return node.request("GET", IMAGE[name] + "/file", headers={"Range": f"bytes={byte_range}"})


def add_damaged_glance_image(node, name):
    """A change of its size and hashes takes the manifest from the record, as if Glance had stored the data."""
    dataset.add_image(node, name)
    data_file(node, name).write_bytes(with_wrong_end(GLANCE_DATA))
    hashes = hashlib.md5(GLANCE_DATA).hexdigest(), hashlib.sha512(GLANCE_DATA).hexdigest()
    with open_database(node) as database:
        update = "UPDATE images SET size = ?, checksum = ?, os_hash_value = ? WHERE id = ?"
        database.execute(update, (len(GLANCE_DATA), *hashes, ID[name]))
        database.commit()


def record_shared_manifests(sandbox):
    node = database_node(sandbox, "shared-manifests", "node")
    migrate(node)
    node.start()
    # The auditor would mark the damaged copies, and the check would then not depend on the records.
    node.run("worker", "pause", "store-auditor", "--config", node.config)

    dataset.add_image(node, "plain", upload=False)
    node.call("PUT", IMAGE["plain"] + "/file", LARGE_DATA, "alice", OCTET_STREAM)
    add_damaged_glance_image(node, "hidden")
    # The node reads the whole image to compute its manifest, and so finds the wrong data.
    node.request("GET", IMAGE["hidden"] + "/glimpse/v1/manifest")
    node.stop()

    stored = b" ".join(name for name, _, record in read_records(node) if record)
    if missing := [name for name in (b"/manifest/", b"/manifest-part/", b"/wrong-data/") if name not in stored]:
        raise StepError(f"the database lacks {missing}")
    sandbox.release.pack("shared-manifests")


def check_shared_manifests(results, sandbox, fixture):
    sandbox.release.unpack(fixture)
    node = database_node(sandbox, fixture, "node")
    # The database is now the only source of the manifest, because none can be computed from damaged data.
    for folder in ("cache", "manifests"):
        shutil.rmtree(node.folder / "data" / folder)
    data_file(node, "plain").write_bytes(with_wrong_end(LARGE_DATA))
    node.start()

    intact = get_range(node, "plain", "0-9")
    results.expect("an intact range", [206, LARGE_DATA[:10]], [intact.status, intact.body])
    results.expect("a damaged range", 503, get_range(node, "plain", f"{len(LARGE_DATA) - 10}-").status)
    results.expect("a range of the image that is known to be wrong", 503, get_range(node, "hidden", "0-9").status)
