"""Lists the configuration keys and values that `glimpse check` accepts."""

import json
import re

from inventory import output_facts
from nodes import Node
from results import StepError
from surface_http import WEBHOOK_SECRET

KEYSTONE = '[auth.keystone]\nauth_url = "URL/v3"\npassword = "p"\n'
KEYSTONE_MODE = '[auth]\nmode = "keystone"\n' + KEYSTONE
STORE = '[[stores]]\nname = "local"\ndefault = true\n[[stores]]\nname = "other"\ndefault = false\n'
S3 = '[stores.s3]\nendpoint = "URL"\nbucket = "images"\naccess_key = "a"\nsecret_key = "b"\n'
SWIFT = '[stores.swift]\nauth_url = "URL/v3"\nuser = "service:glimpse"\nkey = "k"\n'
INTERFACES = ["public", "internal", "admin"]
HASHES = (
    "md5 sha1 sha224 sha256 sha384 sha512 sha512_224 sha512_256 sha3_224 sha3_256 sha3_384 sha3_512 blake2b blake2s"
).split()
VISIBILITIES = ["public", "community", "shared", "private"]
DURATIONS = ["0", "1h30m", "1.5h", "1w", "7 days", "1mo", "1y"]
NOVA_RULE = '[edge]\nupstream = "URL"\n[edge.nova]\ninstances_path = "/no/instances"\n[[edge.nova.images]]\n'
EVENT_GROUPS = {
    "image": "create update delete prepare upload activate send",
    "image.member": "create update delete",
    "task": "create run processing success failure delete",
    "metadef_namespace": "create update delete delete_objects delete_properties delete_tags",
    "metadef_object": "create update delete",
    "metadef_property": "create update delete",
    "metadef_tag": "create update delete",
    "metadef_resource_type": "create delete",
}
EVENTS = [*EVENT_GROUPS, *(f"{group}.{event}" for group, events in EVENT_GROUPS.items() for event in events.split())]
# Each entry is a key, its values, and a file in which VALUE stands for the value.
# URL and ADDRESS stand for a local port that refuses connections.
VALUES = [
    ("stores.type", ["file"], STORE + 'type = VALUE\npath = "other"'),
    ("stores.type", ["http"], STORE + "type = VALUE"),
    ("stores.type", ["rbd"], STORE + 'type = VALUE\n[stores.rbd]\nceph_conf = "ceph.conf"\nuser = "glimpse"'),
    ("stores.type", ["s3"], STORE + "type = VALUE\n" + S3),
    ("stores.type", ["swift"], STORE + "type = VALUE\n" + SWIFT),
    ("stores.cache", ["auto", "pool", "none", "trust"], STORE + 'path = "other"\ncache = VALUE'),
    ("stores.directories.path", ["disk"], STORE + "directories = [{ path = VALUE }]"),
    ("stores.directories.weight", [7], STORE + 'directories = [{ path = "disk", weight = VALUE }]'),
    ("stores.s3.addressing", ["auto", "path", "virtual"], STORE + 'type = "s3"\n' + S3 + "addressing = VALUE"),
    ("stores.swift.auth_version", [1, 2, 3], STORE + 'type = "swift"\n' + SWIFT + "auth_version = VALUE"),
    ("stores.swift.interface", INTERFACES, STORE + 'type = "swift"\n' + SWIFT + "interface = VALUE"),
    ("registry.type", ["replicated"], "[registry]\ntype = VALUE"),
    ("registry.type", ["sqlite"], '[registry]\ntype = VALUE\nurl = "sqlite:///glance.db"'),
    ("registry.type", ["mysql"], '[registry]\ntype = VALUE\nurl = "mysql://glance@ADDRESS/glance"'),
    ("registry.s3_keys_in_locations", ["auto", "always", "never"], "[registry]\ns3_keys_in_locations = VALUE"),
    ("api.hashing_algorithm", HASHES, "[api]\nhashing_algorithm = VALUE"),
    ("auth.mode", ["none", "keystone", "trusted-headers"], "[auth]\nmode = VALUE\n" + KEYSTONE),
    ("auth.property_protection_rule_format", ["roles", "policies"], "[auth]\nproperty_protection_rule_format = VALUE"),
    (
        "auth.keystone.enforce_token_bind",
        ["disabled", "permissive", "strict"],
        KEYSTONE_MODE + "enforce_token_bind = VALUE",
    ),
    (
        "auth.remote.content_type",
        ["application/x-www-form-urlencoded", "application/json"],
        "[auth.remote]\ncontent_type = VALUE",
    ),
    ("key_manager.interface", INTERFACES, KEYSTONE_MODE + "[key_manager]\ninterface = VALUE"),
    ("edge.unverified", ["downloads", "serve", "hold"], '[edge]\nupstream = "URL"\nunverified = VALUE'),
    (
        "import.methods",
        ["glance-direct", "web-download", "copy-image", "glance-download"],
        KEYSTONE_MODE + "[import]\nmethods = [VALUE]",
    ),
    (
        "import.plugins",
        ["no_op", "inject_image_metadata", "image_decompression", "image_conversion"],
        "[import]\nplugins = [VALUE]",
    ),
    ("import.conversion.output_format", ["raw", "qcow2", "vmdk"], "[import.conversion]\noutput_format = VALUE"),
    ("placement.visibility", VISIBILITIES, '[[placement]]\nstore = "local"\nvisibility = VALUE'),
    ("placement.project", ["id:tenant"], KEYSTONE_MODE + '[[placement]]\nstore = "local"\nproject = VALUE'),
    ("log.level", ["off", "error", "warn", "info", "debug", "trace"], "[log]\nlevel = VALUE"),
    ("log.format", ["auto", "human", "json"], "[log]\nformat = VALUE"),
    ("api.name_match", ["exact", "mysql"], "[api]\nname_match = VALUE"),
    ("admin.auth", ["auto", "token", "none"], "[admin]\nauth = VALUE"),
    ("edge.nova.images.mode", ["lazy", "seed", "skip"], NOVA_RULE + "mode = VALUE"),
    ("edge.nova.images.visibility", VISIBILITIES, NOVA_RULE + "visibility = [VALUE]"),
    ("notifications.amqp.driver", ["messagingv2", "messaging"], "[notifications.amqp]\ndriver = VALUE"),
    ("notifications.discard", ["amqp", "removed-webhook"], "[notifications]\ndiscard = [VALUE]"),
    ("notifications.disabled", EVENTS, "[notifications]\ndisabled = [VALUE]"),
    (
        "image_format.vmdk_allowed_types",
        ["streamOptimized", "monolithicSparse"],
        "[image_format]\nvmdk_allowed_types = [VALUE]",
    ),
    ("image_format.gpt_safety_checks_nonfatal", ["mbr"], "[image_format]\ngpt_safety_checks_nonfatal = [VALUE]"),
    ("limits.image_size_cap", ["1.5 TB", "10Gi", "20gib", "1P"], "[limits]\nimage_size_cap = VALUE"),
    ("workers.replicator.rate", ["64MiB/s"], "[workers.replicator]\nrate = VALUE"),
    ("workers.reaper.keep_deleted", DURATIONS, "[workers.reaper]\nkeep_deleted = VALUE"),
]


def check_config(node, text, *options):
    (node.folder / "tried.toml").write_text(text, encoding="utf-8")
    return node.run("check", "--config", "tried.toml", *options, check=False)


def add_accepted(inventory, node, cases):
    """Adds the facts of each case whose file `glimpse check` accepts, then fails if it rejected any."""
    rejections = []
    for name, facts, text in cases:
        done = check_config(node, text)
        lines = (done.stdout + done.stderr).splitlines()
        errors = [line for line in lines if not line.startswith(("note", "warning"))]
        # No database exists here. The check tries it only if the file itself is valid.
        if done.returncode == 0 or (len(errors) == 1 and "the node cannot use its database" in errors[0]):
            inventory.add(name, facts)
        else:
            rejections.append(f"{name}: {' '.join(errors)}")
    if rejections:
        raise StepError(f"`glimpse check` rejects {'; '.join(rejections)}")


def strict_checker(sandbox):
    """Returns a node whose `glimpse check` rejects unknown keys. Otherwise an accepted key would prove nothing."""
    node = Node(sandbox, "node")
    # An override would hide the file's value from the check.
    node.env = {key: value for key, value in node.env.items() if key.endswith("LISTEN") or "GLIMPSE_" not in key}
    if check_config(node, "[cache]\nno_such_key = 1\n").returncode == 0:
        raise StepError("`glimpse check` accepts an unknown key, so it cannot show that the released keys exist")
    return node


def example_files(sandbox):
    """Yields the released example, which sets every key, and its commented-out tables as further files."""
    example = (sandbox.release.folder / "config/example.toml").read_text(encoding="utf-8")
    url = sandbox.unreachable_url()

    def uncomment(table, **values):
        text = re.sub(r"(?m)^# ", "", re.search(rf"(?ms)^# \[\[{re.escape(table)}\]\]$.*?\n\n", example)[0])
        for key, value in values.items():
            text = re.sub(rf'(?m)^{key} = "[^"]*"', f'{key} = "{value}"', text)
        return text

    yield "example", example
    yield "placement and sites", uncomment("placement") + uncomment("sites", endpoint=url)
    yield "edge.nbd", f'[edge]\nupstream = "{url}"\n' + uncomment("edge.nbd", socket="nbd.socket")
    edge = f'[edge]\nupstream = "{url}"\n[edge.nova]\ninstances_path = "{sandbox.root}"\n'
    yield "edge.nova.images", edge + uncomment("edge.nova.images")
    port = url.rpartition(":")[2]
    allowed = f'[notifications.uri_filter]\nallowed_hosts = ["127.0.0.1"]\nallowed_ports = [{port}]\n'
    webhook = uncomment("notifications.webhooks", url=url, secret=WEBHOOK_SECRET, secret_file="")
    yield "notifications.webhooks", allowed + webhook


def list_keys(text):
    table = ""
    for line in text.splitlines():
        if header := re.match(r"\[+([\w.]+)\]", line):
            table = header[1]
        elif key := re.match(r"(\w+) =", line):
            yield f"{table}.{key[1]}"


def collect_keys(sandbox, inventory):
    cases = [(f"config {name}", list_keys(text), text) for name, text in example_files(sandbox)]
    add_accepted(inventory, strict_checker(sandbox), cases)


def collect_list_output(sandbox, inventory):
    """Adds the JSON fields of the lists of tables, which are empty in the other configurations."""
    node = strict_checker(sandbox)
    for name, text in example_files(sandbox):
        if name != "example":
            facts = output_facts(check_config(node, text, "-o", "json"))
            tables = tuple(f".config.{table}[]" for table in re.findall(r"(?m)^\[\[(.*)\]\]$", text))
            inventory.add(f"json glimpse check with {name}", (fact for fact in facts if fact.startswith(tables)))


def collect_values(sandbox, inventory):
    node, url, cases = strict_checker(sandbox), sandbox.unreachable_url(), []
    (node.folder / "ceph.conf").touch()
    for key, values, template in VALUES:
        text = template.replace("URL", url).replace("ADDRESS", url.removeprefix("http://"))
        cases += [(f"config {key}", [f"= {value}"], text.replace("VALUE", value)) for value in map(json.dumps, values)]
    add_accepted(inventory, node, cases)
