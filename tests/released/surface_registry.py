"""Lists the JSON fields of the commands that back up a registry, move it to and from a database, or use Glance's."""

from fixture_glance_files import glance_node, write_glance_files
from nodes import Node
from surface_output import add_output


def collect_migration(sandbox, inventory):
    """Moves the `sqlite` fixture to a replicated registry and back."""
    sandbox.release.unpack("sqlite")
    source = Node(sandbox, "sqlite", "sqlite.toml")
    local = f'{{name = "local", path = "{source.folder}/data/images", default = true}}'
    second = f'{{name = "second", path = "{source.folder}/second", default = false}}'
    target = Node(sandbox, "replicated", STORES=f"[{local}, {second}]")
    values = {"url": f"sqlite:///{source.folder}/glance.db", "file": target.folder / "saved"}

    def add(node, *commands):
        for command in commands:
            add_output(inventory, node, f"registry {command} --config {{config}}", **values)

    add(target, "import --from {url} --dry-run", "import --from {url}", "import --from {url} --cut-over")
    target.start()
    add(target, "backup saved", "compare this {url}")
    target.call("POST", "/v2/images", {})
    add(target, "compare this {file}")
    add(target, "export --to {url} --dry-run", "export --to {url}", "export --to {url} --cut-over", "reopen --yes")
    add(source, "unmigrate", "unmigrate --yes")
    add(Node(sandbox, "restored"), "restore {file}")


def collect_glance_files(sandbox, inventory):
    node = write_glance_files(glance_node(sandbox))
    (node.folder / "metadefs").mkdir()
    (node.folder / "metadefs/test.json").write_text('{"namespace": "Test"}')
    names = ("sync", "check", "load_metadefs", "version", "purge", "purge_images_table")
    for command in (*(f"glance-manage db {name}" for name in names), "check"):
        add_output(inventory, node, command + " --config {config}", "with Glance's files ")
