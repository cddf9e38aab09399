"""Runs the commands that need one node or none."""

import hashlib
import os
import signal
from pathlib import Path

import dataset
from dataset import ID, IMAGE
from nodes import TIMEOUT_SECONDS, Node
from rig.web import serve_files

INVALID_CONFIG = "[cache]\nno_such_key = 1\n"
INPUT_FILES = {
    "disk.raw": "data" * 1024,
    "url.key": "k" * 32,
    "wrong.token": "0" * 64,
    "invalid.toml": INVALID_CONFIG,
    "warning.toml": '[[stores]]\npath = "disk.raw/images"\n',
    "malformed": "{[",
    "unused-rule.yaml": 'no_such_rule: "@"\n',
    "namespace.json": '{"namespace": "Test"}',
    "glance.conf": "[DEFAULT]\nbind_host = 127.0.0.1\nworkers = 4\n",
    "lossy-glance.conf": "[DEFAULT]\nenabled_backends = volumes:cinder\nworkers = 4\n",
}
LOCAL_COMMANDS = (
    "--help",
    "--version",
    "--no-such-flag",
    "no-such-command",
    "cluster",
    "image show",
    "image list --limit many",
    "check",
    "check --config warning.toml",
    "check --config malformed",
    "check --config missing",
    "serve --config malformed",
    "serve --config missing",
    "policy list",
    "policy check",
    "policy check unused-rule.yaml",
    "policy check malformed",
    "policy explain get_image --roles admin --project p",
    "policy explain delete_image --roles reader --project p",
    "policy explain missing",
    "config from-glance glance.conf",
    "config from-glance lossy-glance.conf",
    "config from-glance missing",
    "catalog init debian-13",
    "catalog init missing",
    "completions bash",
    "man .",
    "man disk.raw/pages",
    "mount --nova",
    "mount missing --endpoint {api}",
)
# These run once without a node, and once with an invalid configuration.
SERVER_COMMANDS = (
    "status",
    "usage",
    "reload",
    "doctor",
    "worker list",
    "hold list",
    "cluster status",
    "cluster token",
    "cluster snapshot list",
    "backup saved",
    "restore missing",
    "registry stats",
    "registry check",
    "store list",
    "edge status",
    "edge bootset show",
    "edge leave",
    "clock reset --yes",
    "restore --confirm",
)
UNREACHABLE_API_COMMANDS = (
    "image list",
    "image upload disk.raw --disk-format raw --retry-for 0",
    "image download {plain} got.raw --retry-for 0",
    "image delete {plain}",
    "task list",
    "cache list",
    "metadefs load namespace.json",
    "replicate size {api} --retry-for 0",
    "edge prefetch {plain} --endpoint {api}",
)
# The order matters: later commands use what earlier ones created.
IMAGE_COMMANDS = (
    "image list",
    "image list --long",
    "image list --unused-for 1d",
    "image list --short-of-copies",
    "image list --mislabeled",
    "image list --os-cloud missing",
    "image show plain",
    "image show missing",
    "image create --name made --disk-format raw",
    "image create --disk-format unknown",
    "image import made --file disk.raw --wait",
    "image import plain --file disk.raw --wait",
    "image create --name broken --disk-format qcow2",
    "image import broken --file disk.raw --wait",
    "image upload disk.raw --name sent --disk-format raw",
    "image upload disk.raw --disk-format qcow2",
    "image upload missing --disk-format raw",
    "image download sent got.raw",
    "image download sent disk.raw",
    "image download missing other.raw",
    "image url plain --key-file url.key",
    "image url plain --key-file wrong.token",
    "image set sent --protected --tag stable",
    "image set sent",
    "image delete sent missing",
    "image unset sent --protected",
    "image share sent bob",
    "image members sent",
    "image accept sent --project bob",
    "image reject sent --project bob",
    "image unshare sent bob",
    "image unshare sent missing",
    "image publish sent",
    "image hide {plain}",
    "image unhide {plain}",
    "image deactivate sent",
    "image reactivate sent",
    "image copy sent --to second",
    "image copy sent --to missing",
    "image move made --to second",
    "image delete {kept}",
    "image deleted",
    "image restore {kept}",
    "image restore {late}",
)
OTHER_CLIENT_COMMANDS = (
    "task list",
    "task show {task}",
    "task show {late}",
    "task cancel {task}",
    "cache fetch shared",
    "cache fetch missing",
    "cache pin shared",
    "cache list",
    "cache explain shared",
    "cache explain missing",
    "cache unpin shared",
    "cache drop shared",
    "cache clean",
    "cache clear",
    "metadefs load namespace.json",
    "metadefs load namespace.json --overwrite",
    "metadefs load malformed",
    "metadefs export --path .",
    "replicate size {api}",
    "replicate compare {api} {other}",
    "replicate dump {api} dumped --image {shared}",
    "replicate load dumped {other}",
    "replicate load missing {other}",
    "replicate livecopy {api} {other} --dry-run",
    "replicate livecopy {api} {other}",
    "replicate compare {api} {other} --image {shared}",
)
OPERATOR_COMMANDS = (
    "serve",
    "status",
    "edge status",
    "usage",
    "reload",
    "reload --token-file wrong.token",
    "doctor missing",
    "doctor sizes",
    "hold list",
    "hold list --token-file wrong.token",
    "hold end {plain}",
    "hold end {late}",
    "store list",
    "store check local",
    "store check missing",
    "store stat file://{file}",
    "store stat file://{file}0",
    "store get file://{file} copy.raw",
    "store get file://{file}0 other.raw",
    "registry stats",
    "registry check",
    "worker list",
    "worker show reaper",
    "worker show missing",
    "worker run cleaner",
    "worker confirm reaper",
    "worker set store-auditor rate=64MiB",
    "worker set store-auditor rate=fast",
    "worker pause cleaner",
    "doctor workers",
    "worker resume cleaner",
    "clock reset",
    "clock reset --yes",
)
CATALOG = """
[images.Test]
url = "{url}/disk.raw"
checksums = "SHA256SUMS"
disk_format = "raw"
os = "debian 13"
login = "debian"
other_projects = ["0123456789abcdef0123456789abcdef"]
properties = {{ architecture = "x86_64", hw_disk_bus = "scsi", replace_frequency = "never" }}
"""


def node_with_files(sandbox, **settings):
    """Returns a node that has the input files and its own copy of the configuration."""
    node = Node(sandbox, "node", AUTH__MODE="none", **settings)
    for name, text in (INPUT_FILES | {"node.toml": Path(node.config).read_text()}).items():
        (node.folder / name).write_text(text)
    node.config = str(node.folder / "node.toml")
    return node


def observe_signal(behavior, name, process, number):
    process.send_signal(number)
    behavior.add_exit_code(f"{name} after {number.name}", process.wait(TIMEOUT_SECONDS))


def observe_without_server(sandbox, behavior):
    node = node_with_files(sandbox)
    behavior.run("no server", node, *LOCAL_COMMANDS, *SERVER_COMMANDS, *UNREACHABLE_API_COMMANDS)
    node.config = "invalid.toml"
    behavior.run("invalid configuration", node, "check", "serve", "policy list", "mount --nova", *SERVER_COMMANDS)

    for situation, settings, commands in (
        ("invalid variable", {"CACHE__SIZE": "large"}, ("check", "serve")),
        ("invalid policy", {"AUTH__POLICY_FILE": "malformed"}, ("check", "serve")),
        ("unusable log file", {"LOG__FILE": "disk.raw/log"}, ("serve",)),
        ("unusable data directory", {"NODE__DATA_DIR": "disk.raw/data"}, ("serve", "store check local")),
    ):
        behavior.run(situation, node_with_files(sandbox, **settings), *commands)


def observe_node(sandbox, behavior):
    other = Node(sandbox, "other", AUTH__MODE="none").spawn()
    node = node_with_files(sandbox, API__TEMP_URLS__KEY_FILES='["url.key"]', API__TEMP_URLS__PROJECT_ID="p").start()
    dataset.add_image(node, "plain", visibility="public")
    dataset.add_image(node, "shared", headers={"X-Image-Meta-Store": "second"})
    dataset.add_image(node, "kept")
    node.call("POST", IMAGE["plain"] + "/glimpse/v1/hold")
    file = node.folder / "second" / ID["shared"]

    behavior.run("node", node, "doctor", *IMAGE_COMMANDS)
    copied = node.call("GET", "/v2/images?name=sent")["images"][0]["self"]
    node.wait_for("the copy has ended", lambda: node.call("GET", copied + "/tasks")["tasks"][0]["status"] == "success")
    task = node.call("GET", copied + "/tasks")["tasks"][0]["id"]
    behavior.run("node", node, *OTHER_CLIENT_COMMANDS, task=task, other=other.wait_ready().url)
    behavior.run("node", node, *OPERATOR_COMMANDS, file=file)

    second = Node(sandbox, "second")
    second.env["GLIMPSE_API__LISTEN"] = node.env["GLIMPSE_API__LISTEN"]
    behavior.run("port in use", second, "serve")

    # The command gets another file than the node, so that it is the node that rejects the change.
    served = Path(node.config)
    node.config = second.config
    served.write_text(served.read_text().replace("16MiB", "8MiB") + '[log]\nlevel = "warn"\n')
    behavior.run("changed configuration", node, "reload")
    served.write_text(INVALID_CONFIG)
    behavior.run("configuration that became invalid", node, "reload")

    observe_signal(behavior, "node: glimpse serve", node.process, signal.SIGTERM)
    observe_signal(behavior, "node: glimpse serve", other.process, signal.SIGINT)


def observe_catalog(sandbox, behavior):
    port = sandbox.stack.enter_context(serve_files(sandbox.root)).server_port
    allowed = {"IMPORT__URI_FILTER__ALLOWED_HOSTS": '["127.0.0.1"]', "IMPORT__URI_FILTER__ALLOWED_PORTS": f"[{port}]"}
    node = node_with_files(sandbox, **allowed).start()
    (node.folder / "catalog.toml").write_text(CATALOG.format(url=f"http://127.0.0.1:{port}"))
    behavior.run("no build", node, "catalog sync catalog.toml", "catalog sync malformed", "catalog rollback Test")

    for build, built_at in (("first build", 1_700_000_000), ("second build", 1_710_000_000)):
        data = dataset.content(build, 4096)
        (sandbox.root / "disk.raw").write_bytes(data)
        os.utime(sandbox.root / "disk.raw", (built_at, built_at))
        (sandbox.root / "SHA256SUMS").write_text(f"{hashlib.sha256(data).hexdigest()}  disk.raw\n")
        behavior.run(build, node, "catalog sync catalog.toml")
    behavior.run("second build", node, "catalog sync catalog.toml --dry-run", "catalog rollback Test")

    image = node.call("GET", "/v2/images?name=Test")["images"][0]
    behavior.add_defaults(
        "catalog", {key: image[key] for key in ("min_ram", "min_disk", "uuid_validity", "visibility")}
    )
    behavior.run("second build", node, "catalog sync catalog.toml --adopt", "doctor catalog")
    behavior.run("second build", node, "catalog forget Test", "catalog forget missing")

    digest = hashlib.sha256(data).hexdigest()
    command = "image import {image} --uri http://127.0.0.1:{port}/disk.raw --checksum {digest}"
    for situation, checksum in (("matching checksum", digest), ("other checksum", digest[::-1]), ("no digest", "x")):
        queued = node.call("POST", "/v2/images", dataset.RAW)["id"]
        behavior.run(situation, node, command, image=queued, port=port, digest=checksum)
