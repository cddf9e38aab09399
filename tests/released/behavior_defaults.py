"""Lists the defaults of configuration keys, policy rules, flags and the Helm chart."""

import json
import re
import socket

from nodes import Node
from releases import HERE
from results import StepError
from surface_cli import parse_help
from surface_config import KEYSTONE_MODE, S3, SWIFT
from surface_http import WEBHOOK_SECRET

CHART_VALUES = HERE.parents[1] / "ops/helm/glimpse/values.yaml"
EDGE = '[edge]\nupstream = "URL"\n'
# Each entry has a file with only the required keys, and the start of the keys to hold. URL stands for a local port that
# refuses connections, and ROOT for the sandbox.
CONFIGURATIONS = {
    "node": ("", ""),
    "edge": (EDGE, ""),
    "cluster": ('[cluster]\nlisten = "ADDRESS"\n', ("cluster", "registry")),
    "SQLite": ('[registry]\ntype = "sqlite"\nurl = "sqlite:///glance.db"\n', "registry"),
    "Keystone": (KEYSTONE_MODE, "auth"),
    "file store": ('[[stores]]\nname = "a"\ndirectories = [{ path = "disk" }]\n', "stores"),
    "RBD store": ('[[stores]]\nname = "a"\ntype = "rbd"\n', "stores"),
    "S3 store": ('[[stores]]\nname = "a"\ntype = "s3"\n' + S3, "stores"),
    "Swift store": ('[[stores]]\nname = "a"\ntype = "swift"\n' + SWIFT, "stores"),
    "HTTP store": ('[[stores]]\ndefault = true\n[[stores]]\nname = "a"\ntype = "http"\n', "stores[1]"),
    "placement": ('[[placement]]\nstore = "local"\n', "placement"),
    "site": ('[[sites]]\nname = "a"\nendpoint = "URL"\n', "sites"),
    "webhook": (
        f'[[notifications.webhooks]]\nname = "a"\nurl = "URL"\nsecret = "{WEBHOOK_SECRET}"\n',
        "notifications.webhooks",
    ),
    "NBD": (EDGE + '[[edge.nbd]]\nsocket = "nbd.socket"\n', "edge.nbd["),
    "Nova": (EDGE + '[edge.nova]\nnova_config = "ROOT/nova.conf"\n[[edge.nova.images]]\n', "edge.nova"),
}
GLANCE_API_CONF = """\
[DEFAULT]
bind_host = 127.0.0.1
enabled_backends = a:file
[database]
connection = sqlite:///ROOT/glance.db
[glance_store]
default_backend = a
[a]
filesystem_store_datadir = ROOT/images
[os_glance_staging_store]
filesystem_store_datadir = ROOT/staging
"""


def flatten(value, path=""):
    """Yields each dotted key with its value. A list is one value, unless it is a list of tables."""
    if value and isinstance(value, dict):
        for key, item in value.items():
            yield from flatten(item, f"{path}.{key}" if path else key)
    elif value and isinstance(value, list) and isinstance(value[0], dict):
        yield f"{path} (number of tables)", len(value)
        for index, item in enumerate(value):
            yield from flatten(item, f"{path}[{index}]")
    else:
        yield path, value


def effective_configuration(node, file, placeholders):
    """Returns every key as the binary loads it from a file, with placeholders for what differs between runs."""
    text = node.run("check", "--config", file, "--output", "json").stdout
    for name, value in placeholders.items():
        text = text.replace(value, name)
    return dict(flatten(json.loads(text)["config"]))


def node_without_overrides(sandbox, folder):
    node = Node(sandbox, folder)
    node.env = {key: value for key, value in node.env.items() if not key.startswith("GLIMPSE_")}
    return node


def observe_configuration(sandbox, behavior):
    node, url = node_without_overrides(sandbox, "node"), sandbox.unreachable_url()
    placeholders = {"URL": url, "ADDRESS": url.removeprefix("http://"), "ROOT": str(sandbox.root)}
    (sandbox.root / "nova.conf").touch()

    for name, (text, start) in CONFIGURATIONS.items():
        for placeholder, value in placeholders.items():
            text = text.replace(placeholder, value)
        (node.folder / "tried.toml").write_text(text)
        if name == "SQLite":
            node.run("registry", "migrate", "--config", "tried.toml")
        keys = effective_configuration(node, "tried.toml", placeholders)
        behavior.add_defaults(name, {key: value for key, value in keys.items() if key.startswith(start)})


def observe_glance_defaults(sandbox, behavior):
    """Holds the keys that a node on Glance's files derives from them, or that differ from the built-in ones."""
    node = node_without_overrides(sandbox, "node")
    (node.folder / "glance-api.conf").write_text(GLANCE_API_CONF.replace("ROOT", str(sandbox.root)))
    host = socket.gethostname()
    placeholders = {"ROOT": str(sandbox.root), "/glimpse-HOST": f"/glimpse-{host}"}
    keys = effective_configuration(node, "glance-api.conf", placeholders)
    keys["node.name"] = keys["node.name"].replace(host, "HOST")
    held = ("node.name", "node.data_dir", "cache.size", "import.staging_dir", "stores[0].thin_provisioning")
    behavior.add_defaults("Glance's files", {key: keys[key] for key in held})


def observe_policy(sandbox, behavior):
    node = Node(sandbox, "node")
    text = node.run("policy", "list", "--config", node.config).stdout
    behavior.add_defaults("policy", dict(re.findall(r'(?m)^(\S+): "(.*)"$', text)))


def flag_defaults(text):
    """Yields each flag or argument with its default, unless the help describes that in several words."""
    for entry in re.split(r"(?m)^ {2,6}(?=--?\w|[<\[][A-Z])", text)[1:]:
        entry = " ".join(entry.split())
        if default := re.search(r"\[default: ([^\s\]]+)\]", entry):
            yield re.match(r"(?:-\w, )?(--[\w-]+|\S+)", entry)[1], default[1]


def observe_flags(sandbox, behavior):
    node = Node(sandbox, "node")

    def visit(*words):
        text = node.run(*words, "--help").stdout
        behavior.add_defaults(" ".join(("glimpse", *words)), dict(flag_defaults(text)))
        for name in parse_help(text)[1]:
            visit(*words, name)

    visit()


def chart_values(text):
    """Returns the text of each value by its dotted key. The standard library has no YAML parser."""
    values, parents = {}, []
    for line in text.splitlines():
        content, indent = line.strip(), len(line) - len(line.lstrip())
        if not content or content.startswith("#"):
            continue

        parents = [(depth, key) for depth, key in parents if depth < indent]
        parent = ".".join(key for _, key in parents)
        if parent in values or content.startswith("- "):
            # The line belongs to a block of text or to a list.
            values[parent] = f"{values.get(parent, '')}\n{content}"
        elif entry := re.fullmatch(r"([\w./-]+):\s*?( [^#].*?)?(\s+#.*)?", content):
            parents.append((indent, entry[1]))
            if entry[2]:
                values[".".join(key for _, key in parents)] = entry[2].strip()
        else:
            raise StepError(f"cannot parse this line of {CHART_VALUES.name}: {content}")
    return values


def observe_chart(_sandbox, behavior):
    behavior.add_defaults("chart", chart_values(CHART_VALUES.read_text(encoding="utf-8")))
