"""Records and checks `glance-files`: Glance's files with a section `[glimpse]`, and the node that ran on them."""

import socket

import dataset
from dataset import DATA, ID, IMAGE, MIB, OCTET_STREAM
from expectations import expect_data, expect_durable_write, expect_responses
from nodes import Node
from queries import observe_all

# ROOT stands for the node's folder. Without `accept_lost`, the node would refuse to start because of `ca_file`.
GLANCE_API_CONF = """\
[DEFAULT]
bind_host = 127.0.0.1
enabled_backends = fast:file
metadata_encryption_key = 0123456789abcdef
show_image_direct_url = true
ca_file = ROOT/ca.pem

[database]
connection = sqlite:///ROOT/glance.db

[glance_store]
default_backend = fast

[fast]
filesystem_store_datadir = ROOT/images

[os_glance_staging_store]
filesystem_store_datadir = ROOT/staging

[glimpse]
accept_lost = [DEFAULT] ca_file
uwsgi_file =
node.name = node-1
node.keep_free = 0B
auth.mode = trusted-headers
cache.size = 32MiB
cache.memory = 16MiB
cache.keep_free = 0B
limits.resumable_max_age = 36500d
stores.fast.description = Costs $$1
"""
DROP_IN = "[glimpse]\nlimits.image_size_cap = 4MiB\nimport.methods = glance-direct, copy-image\n"
QUERIES = [
    *(f"admin GET {IMAGE[name]}" for name in ("plain", "staged", "resumable")),
    f"admin GET {IMAGE['plain']}/file",
    "admin GET /v2/info/stores",
    "admin GET /v2/info/import",
]


def glance_node(sandbox):
    node = Node(sandbox, "glance-files")
    node.config = str(node.folder / "glance-api.conf")
    return node


def write_glance_files(node):
    (node.folder / "glance-api.conf").write_text(GLANCE_API_CONF.replace("ROOT", str(node.folder)))
    # The node could not use this file, but `uwsgi_file` tells it to read none.
    (node.folder / "glance-api-uwsgi.ini").write_text("[uwsgi]\nsocket = glance.socket\n")
    (node.folder / "glance.conf.d").mkdir()
    (node.folder / "glance.conf.d/glimpse.conf").write_text(DROP_IN)
    return node


def data_directory(node, host):
    return node.folder / "staging" / f"glimpse-{host}"


def record_glance_files(sandbox):
    node = write_glance_files(glance_node(sandbox))
    node.run("glance-manage", "--config-file", node.config, "db_sync")
    dataset.add_image(node.start(), "plain")
    dataset.stage_image(node, "staged")
    dataset.begin_upload(node, "resumable", DATA["resumable"], dataset.UPLOAD_OFFSET)
    sandbox.release.save("expected/glance-files.json", observe_all(node, QUERIES))
    node.stop()
    data_directory(node, socket.gethostname()).rename(data_directory(node, "HOST"))
    sandbox.release.pack("glance-files")


def check_glance_files(results, sandbox, fixture):
    sandbox.release.unpack(fixture)
    node = glance_node(sandbox)
    data_directory(node, "HOST").rename(data_directory(node, socket.gethostname()))
    # A deployment tool runs this before each start.
    node.run("glance-manage", "--config-file", node.config, "db_sync")
    expect_responses(results, node.start(), fixture)

    dataset.add_image(node, "late", upload=False)
    # The node refuses the declared length without reading a body.
    too_large = OCTET_STREAM | {"Content-Length": str(5 * MIB)}
    upload = node.request("PUT", IMAGE["late"] + "/file", b"", "alice", too_large)
    results.expect("the limit in the drop-in file applies", 413, upload.status)

    # Only the data directory below Glance's staging directory has the first part of this upload.
    dataset.finish_upload(node, "resumable", DATA["resumable"], dataset.UPLOAD_OFFSET)
    expect_data(results, node, IMAGE["resumable"], DATA["resumable"])

    glance_link = node.folder / "staging" / ID["staged"]
    results.expect("Glance's name for the staged data stays", True, glance_link.exists())
    dataset.import_staged(node, "staged")
    expect_data(results, node, IMAGE["staged"], DATA["staged"])
    node.wait_for("Glance's name for the staged data is removed", lambda: not glance_link.exists())
    expect_durable_write(results, node)
